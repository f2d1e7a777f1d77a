"""What ``doctor`` reports about positions."""

import threading

import pytest

from pragmatic_ddd_app.doctor import position_checks
from tests.adapters.app.runtime.positions.commands.steps import (
    expire_unread,
    publisher_on,
    read,
    record_gap,
)
from tests.adapters.app.runtime.positions.shop import execute, offsets
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.brokers.catalogue import broker
from tests.support.databases import user_with
from tests.support.durable.service import Base, Step, on_postgresql
from tests.support.waiting import eventually

pytestmark = [of_cli, pytest.mark.service("redis")]


def result_of(app, check):
    return next(result for result in app.run_checks() if result.check == check)


def errors_of(app, check):
    findings = result_of(app, check).findings
    return [f"{found.problem}: {found.fix}" for found in findings if found.severity == "error"]


def user_without_positions(database):
    tables = ", ".join(name for name in Base.metadata.tables if name != "durable_position")
    return user_with(database, f"ALL ON {tables}")


@pytest.mark.parametrize("step", [expire_unread, record_gap])
def test_a_gap_is_one_error_until_it_is_skipped(shop, new_engine, step):
    step(shop, new_engine())
    app = shop.consumer(new_engine())

    (error,) = errors_of(app, "consumer-lag")

    assert f"1 message of stream {shop.topic} expired unread" in error
    assert f"topics seek {shop.topic} --to after-gap" in error
    app.seek(shop.topic, to="after-gap")
    assert errors_of(app, "consumer-lag") == []


def test_the_lag_of_a_restored_service_includes_what_it_will_read_again(shop, new_engine, database):
    shop.publish("a1 a2")
    with shop.consumer(new_engine(), "earliest"):
        eventually(lambda: len(shop.handled) == 2)
    execute(database, "UPDATE durable_position SET next_offset = 0, last_message_id = NULL")

    (lag,) = result_of(shop.consumer(new_engine()), "consumer-lag").topics

    assert lag.messages == 2


def test_a_gap_at_the_brokers_position_shows_before_the_migration(shop, new_engine, database):
    expire_unread(shop, new_engine())
    execute(database, "DROP TABLE durable_position")
    app = shop.consumer(new_engine())

    assert "expired unread" in errors_of(app, "consumer-lag")[0]
    assert "durable_position" in errors_of(app, "schema")[0]
    assert errors_of(app, "topics") == []


def test_a_consumer_that_has_yet_to_save_its_position_has_no_gap(shop, new_engine, monkeypatch):
    expire_unread(shop, new_engine())
    app = shop.consumer(new_engine())
    doctor = threading.current_thread()
    sleep = position_checks.time.sleep

    def save_meanwhile(seconds):
        if threading.current_thread() is doctor:
            app.seek(shop.topic, to="now")
        sleep(seconds)

    monkeypatch.setattr(position_checks.time, "sleep", save_meanwhile)
    checks = app.run_checks(skip=["relay"])

    assert [result.status for result in checks if result.check == "consumer-lag"] == ["ok"]


@pytest.mark.parametrize("has_table", [True, False])
def test_a_start_that_needs_a_choice_is_an_error(shop, new_engine, database, call, has_table):
    if not has_table:
        execute(database, "DROP TABLE durable_position")
    assert errors_of(shop.consumer(new_engine()), "topics") == []
    assert not shop.client.exists(shop.topic)
    shop.publish("a1")

    web_process = shop.consumer(new_engine(), roles="write")
    output = " ".join(call("doctor --skip consumer-lag", web_process).out.split())

    assert f"error topics topic {shop.topic} has earlier messages" in output
    assert errors_of(shop.consumer(new_engine(), "now"), "topics") == []
    assert shop.client.xinfo_groups(shop.topic) == []


def test_a_stored_position_needs_no_choice(shop, new_engine):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    shop.client.xgroup_destroy(shop.topic, shop.group)

    assert errors_of(shop.consumer(new_engine()), "topics") == []


@pytest.mark.service("rocketmq")
def test_rocketmq_does_not_report_a_new_group_that_has_chosen(shop, new_engine, database, tmp_path):
    server = broker("rocketmq")
    with publisher_on(server, shop, tmp_path) as publisher:
        publisher.publish(Step(aggregate_id="a", label="a1"))
    undecided = shop.consumer(new_engine(), broker=server.url)

    assert any("earlier messages" in error for error in errors_of(undecided, "topics"))
    topics = result_of(shop.consumer(new_engine(), "now", broker=server.url), "topics")
    assert not [found for found in topics.findings if "earlier" in found.problem]
    assert offsets(database) == []


def test_a_setting_that_skips_messages_is_an_error(shop, new_engine):
    app = shop.consumer(new_engine(), settings={"redis.new-group-starts-at": "newest"})

    (error,) = errors_of(app, "settings")

    assert error.startswith("redis.new-group-starts-at applies only to")


@on_postgresql
def test_only_a_consumer_needs_grants_and_their_lack_does_not_hide_the_lag(
    shop, new_engine, database
):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    shop.publish("a2")
    with user_without_positions(database) as url:
        engine = new_engine(url)
        consumer = shop.consumer(engine)
        publisher = shop.consumer(engine, routers=[], events=[Step])
        lag = result_of(consumer, "consumer-lag")
        grants = [error for error in errors_of(consumer, "grants") if "durable_position" in error]
        of_publisher = repr(publisher.run_checks())
        engine.dispose()

    assert "lacks SELECT, INSERT, UPDATE on" in grants[0]
    assert [topic.messages for topic in lag.topics] == [1]
    assert "cannot check the position" in lag.notes[0].problem
    assert "durable_position" not in of_publisher
