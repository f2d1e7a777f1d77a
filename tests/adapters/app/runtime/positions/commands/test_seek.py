"""``topics seek`` and ``Application.seek``."""

import datetime as dt
import time

import pytest

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Router
from tests.adapters.app.runtime.positions.commands.steps import (
    expire_unread,
    publisher_on,
    read,
    record_gap,
    wait_for,
)
from tests.adapters.app.runtime.positions.shop import execute, offsets
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.broker_suites.stored_positions import wait_for_gap
from tests.support.brokers.catalogue import broker
from tests.support.durable.aging import age_tables
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Echo,
    Step,
    an_app,
    on_every_database,
    rows,
)
from tests.support.waiting import eventually

pytestmark = [of_cli, pytest.mark.service("redis")]

_ROWS = "SELECT * FROM durable_position ORDER BY partition_name"


def moves(result):
    return [(change.old_offset, change.new_offset) for change in result.partitions]


def a_time_between_messages():
    """The brokers share this machine's clock, and count milliseconds."""
    time.sleep(0.01)
    now = dt.datetime.now(dt.UTC)
    time.sleep(0.01)
    return now


@on_every_database
def test_a_running_worker_continues_after_a_gap(shop, new_engine, call):
    expire_unread(shop, new_engine())
    with shop.consumer(new_engine()) as worker:
        command = wait_for_gap(worker).split("`")[1].removeprefix("pragmatic-ddd ")

        result = call(f"{command} --yes --json", shop.consumer(new_engine())).json

        wait_for(shop, "a1 a3")
        eventually(lambda: worker.health().is_ready)
    (change,) = result["partitions"]
    assert (result["changed"], result["group"]) == (True, shop.group)
    assert (change["old_offset"], change["new_offset"]) == (1, 2)
    assert "1 message" in change["gap"]


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_gap_is_skipped_before_a_worker_has_found_it(shop, new_engine, database, is_stored):
    expire_unread(shop, new_engine())
    if not is_stored:
        execute(database, "DELETE FROM durable_position")

    assert moves(shop.consumer(new_engine()).seek(shop.topic, to="after-gap")) == [(1, 2)]

    read(shop, new_engine(), "a1 a3")


def test_after_a_lost_tail_it_continues_shortly_before_the_first_new_message(shop, new_engine):
    shop.publish("a1")
    backup = shop.client.dump(shop.topic)
    a_time_between_messages()
    shop.publish("a2 a3")
    read(shop, new_engine(), "a1 a2 a3")
    shop.client.restore(shop.topic, 0, backup, replace=True)
    shop.publish("a4")
    age_tables(new_engine(), HOUR)

    assert moves(shop.consumer(new_engine()).seek(shop.topic, to="after-gap")) == [(3, 0)]

    read(shop, new_engine(), "a1 a2 a3 a4")


def add_at(shop, label, age):
    """Publish an event as a server would whose clock is behind by this much."""
    other = f"{shop.topic}-kept"
    has_entries = shop.client.exists(shop.topic) and shop.client.rename(shop.topic, other)
    shop.publish(label)
    ((_, fields),) = shop.client.xrange(shop.topic)
    shop.client.delete(shop.topic)
    if has_entries:
        shop.client.rename(other, shop.topic)
    shop.client.xadd(shop.topic, fields, id=f"{round((time.time() - age) * 1000)}-0")


@pytest.mark.parametrize("is_recreated", [False, True])
def test_after_a_gap_it_reads_new_messages_with_earlier_times_but_no_skipped_ones(
    shop, new_engine, is_recreated
):
    add_at(shop, "skipped", age=60)
    backup = shop.client.dump(shop.topic)
    with shop.consumer(new_engine(), "now"):
        shop.publish("a1")
        wait_for(shop, "a1")
    shop.client.delete(shop.topic)
    if not is_recreated:
        shop.client.restore(shop.topic, 0, backup)
    add_at(shop, "a2", age=30)
    shop.publish("a3")
    age_tables(new_engine(), HOUR)

    shop.consumer(new_engine()).seek(shop.topic, to="after-gap")

    read(shop, new_engine(), "a1 a2 a3")


def test_after_a_gap_a_subscriber_that_was_just_added_gets_no_earlier_events(shop, new_engine):
    add_at(shop, "a1", age=60)
    read(shop, new_engine(), "a1")
    backup = shop.client.dump(shop.topic)
    texts = []
    router = Router()
    router.subscriber("billing", event_type=Step, topic=shop.topic)(lambda _: None)
    router.subscriber("sms", event_type=Step, topic=shop.topic, start="now")(
        lambda event: texts.append(event.label)
    )
    with shop.consumer(new_engine(), routers=[router]):
        shop.publish("a2", Echo)
        eventually(lambda: offsets(new_engine()) == [2])
    shop.client.restore(shop.topic, 0, backup, replace=True)
    add_at(shop, "a3", age=30)
    age_tables(new_engine(), HOUR)

    shop.consumer(new_engine()).seek(shop.topic, to="after-gap")

    with shop.consumer(new_engine(), routers=[router]) as app:
        eventually(lambda: "a3" in texts)
        assert app.wait_until_idle(PATIENCE)
    assert texts == ["a3"]


def test_after_a_gap_it_does_not_go_back_to_events_whose_deliveries_may_be_purged(shop, new_engine):
    add_at(shop, "a1", age=3700)
    backup = shop.client.dump(shop.topic)
    add_at(shop, "a2", age=3650)
    read(shop, new_engine(), "a1 a2")
    shop.client.restore(shop.topic, 0, backup, replace=True)
    age_tables(new_engine(), 2 * HOUR)
    app = shop.consumer(new_engine(), settings={"durable.retention": "1h"})

    assert moves(app.seek(shop.topic, to="after-gap")) == [(2, 1)]


@on_every_database
@pytest.mark.parametrize(("is_purged", "expected"), [(False, (2, 0)), (True, (2, 1))])
def test_after_a_gap_it_goes_back_only_while_the_deliveries_exist(
    shop, new_engine, is_purged, expected
):
    add_at(shop, "a1", age=60)
    backup = shop.client.dump(shop.topic)
    shop.publish("a2")
    read(shop, new_engine(), "a1 a2")
    shop.client.restore(shop.topic, 0, backup, replace=True)
    age_tables(new_engine(), HOUR)
    if is_purged:
        with new_engine().begin() as connection:
            connection.exec_driver_sql("DELETE FROM durable_delivery")
    app = shop.consumer(new_engine())

    result = app.seek(shop.topic, to="after-gap")
    app.store.close()

    assert moves(result) == [expected]


def test_only_the_partitions_with_a_gap_change(shop, new_engine, database):
    app = shop.consumer(new_engine(), settings={"redis.partitions": 2})
    app.seek(shop.topic, to="earliest")
    for _ in range(2):
        shop.client.xadd(f"{shop.topic}:1", {"field": "value"}, maxlen=1, approximate=False)
    intact = f"SELECT * FROM durable_position WHERE partition_name = '{shop.topic}:0'"
    before = rows(database, intact)

    (change,) = app.seek(shop.topic, to="after-gap").partitions

    assert change.partition == f"{shop.topic}:1"
    assert rows(database, intact) == before != []


def test_a_gap_that_no_longer_shows_goes_back_to_the_last_message_read(shop, new_engine):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    shop.publish("a2")
    shop.client.rename(shop.topic, f"{shop.topic}-away")
    with shop.consumer(new_engine()) as worker:
        wait_for_gap(worker)
    shop.client.rename(f"{shop.topic}-away", shop.topic)

    assert moves(shop.consumer(new_engine()).seek(shop.topic, to="after-gap")) == [(1, 0)]

    read(shop, new_engine(), "a1 a2")


def test_without_a_gap_nothing_changes(shop, new_engine, database, call):
    command = f"topics seek {shop.topic} --to after-gap"
    shop.publish("a1")
    assert "has no gap" in call(command, shop.consumer(new_engine())).out
    assert rows(database, _ROWS) == []
    read(shop, new_engine(), "a1")
    before = rows(database, _ROWS)

    assert call(f"{command} --json", shop.consumer(new_engine())).json["changed"] is False

    assert rows(database, _ROWS) == before


def test_it_changes_nothing_in_a_dry_run_or_without_a_confirmation(
    shop, new_engine, database, call
):
    shop.publish("a1 a2")
    app = shop.consumer(new_engine())
    command = f"topics seek {shop.topic} --to now"

    assert "would move" in call(f"{command} --dry-run", app).out
    refused = call(command, app, typed="n\n")
    assert (refused.code, offsets(database)) == (1, [])
    assert "from no position to offset 2" in refused.err
    confirmed = call(command, app, typed="y\n")

    assert confirmed.out.splitlines()[1].split() == [shop.topic, "-", "2", "-"]
    assert offsets(database) == [2]


@pytest.mark.parametrize(
    "over",
    [
        pytest.param(name, marks=pytest.mark.service(name))
        for name in ("redis", "kafka", "rocketmq")
    ],
)
def test_it_places_a_new_service_by_time_and_rewinds_a_running_one(
    shop, new_engine, call, tmp_path, over
):
    server = broker(over)
    server.create_group(shop.group)
    server.create_topic(f"{shop.group}-dead-letter")
    settings = dict(server.settings)
    with publisher_on(server, shop, tmp_path) as publisher:
        publisher.publish(Step(aggregate_id="a", label="a1"))
        since = a_time_between_messages()
        publisher.publish(Step(aggregate_id="b", label="b1"))
    app = shop.consumer(new_engine(), settings=settings, broker=server.url)
    eventually(lambda: sum(new for _, new in moves(app.seek(shop.topic, to="now"))) == 2)

    assert call(f"topics seek {shop.topic} --to {since.isoformat()} --yes", app).code == 0

    with shop.consumer(new_engine(), settings=settings, broker=server.url):
        eventually(lambda: shop.handled == ["b1"], lambda: shop.handled, seconds=45)
        app.seek(shop.topic, to="earliest")
        eventually(lambda: shop.handled == ["b1", "a1"], lambda: shop.handled, seconds=45)


@pytest.mark.parametrize(
    "over", [pytest.param(name, marks=pytest.mark.service(name)) for name in ("kafka", "rocketmq")]
)
def test_a_missing_topic_is_rejected(shop, new_engine, database, call, over):
    app = shop.consumer(new_engine(), broker=broker(over).url)

    call(f"topics seek {shop.topic} --to now --yes", app).assert_error(2, "does not exist")

    assert rows(database, _ROWS) == []


@pytest.mark.parametrize("to", ["now", "after-gap"])
def test_a_topic_that_is_not_consumed_is_rejected(shop, new_engine, call, to):
    result = call(f"topics seek ordres --to {to} --yes", shop.consumer(new_engine()))

    result.assert_error(
        2, f"no subscriber consumes topic 'ordres'; the consumed topics are: {shop.topic}"
    )


def test_a_release_without_a_broker_can_end_the_gap_of_a_former_topic(shop, new_engine, database):
    record_gap(shop, new_engine())
    app = an_app(new_engine(), group=shop.group)

    assert moves(app.seek(shop.topic, to="after-gap")) == [(1, 1)]

    assert rows(database, "SELECT gap FROM durable_position WHERE gap IS NOT NULL") == []


def test_rabbitmq_has_no_position(shop, new_engine):
    app = shop.consumer(new_engine(), broker=broker("rabbitmq").url)

    with pytest.raises(ConfigurationError, match="RabbitMQ deletes"):
        app.seek(shop.topic, to="now")


def test_an_invalid_place_is_named(shop, new_engine, call):
    app = shop.consumer(new_engine())

    call(f"topics seek {shop.topic} --to start", app).assert_error(2, "after-gap, earliest, now")
    with pytest.raises(ValueError, match="'start'"):
        app.seek(shop.topic, to="start")
    with pytest.raises(ValueError, match="time zone"):
        app.seek(shop.topic, to=dt.datetime(2026, 3, 14))  # noqa: DTZ001
    with pytest.raises(ConfigurationError, match="in the future"):
        app.seek(shop.topic, to=dt.datetime.now(dt.UTC) + dt.timedelta(days=365))
    with pytest.raises(TypeError, match="got 5"):
        app.seek(shop.topic, to=5)
