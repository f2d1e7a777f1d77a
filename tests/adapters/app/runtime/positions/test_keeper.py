"""A position is stored with the deliveries, and never passes an event that the database lacks."""

import datetime as dt
import re

import pytest

from pragmatic_ddd_app.positions import keeper
from tests.adapters.app.runtime.own_work.service import failing_on
from tests.adapters.app.runtime.positions.shop import execute, offsets
from tests.support.durable.service import HOUR, PATIENCE, Echo, on_every_database, rows
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")


@pytest.fixture
def rare_checks(monkeypatch):
    """Leave it to the transaction of the deliveries to write and to compare the position."""
    monkeypatch.setattr(keeper, "CHECK_INTERVAL", HOUR)


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(keeper, "CHECK_INTERVAL", dt.timedelta(milliseconds=50))
    monkeypatch.setattr(keeper, "RETRY_INTERVAL", dt.timedelta(milliseconds=50))


def handle(shop, app, labels):
    count = len(shop.handled) + len(labels.split())
    shop.publish(labels)
    eventually(lambda: len(shop.handled) >= count, lambda: shop.handled)
    assert app.wait_until_idle(PATIENCE)


def go_back_to_the_beginning(database):
    """Undo what the consumer has stored, as a failover to a lagging replica does."""
    execute(
        database,
        "DELETE FROM durable_delivery",
        "DELETE FROM durable_queue",
        "UPDATE durable_position SET next_offset = 0, last_message_id = NULL",
    )


@on_every_database
@pytest.mark.usefixtures("rare_checks")
def test_the_position_is_committed_with_the_deliveries_or_not_at_all(
    shop, new_engine, database, caplog
):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1")
        assert offsets(database) == [1]

        with failing_on(database, "durable_delivery", "INSERT"):
            shop.publish("a2")
            eventually(lambda: "waits for" in caplog.text)
            assert offsets(database) == [1]
        eventually(lambda: shop.handled == ["a1", "a2"])

        assert offsets(database) == [2]


@on_every_database
@pytest.mark.usefixtures("rare_checks")
def test_no_event_overtakes_those_that_the_database_has_lost(shop, new_engine, database, caplog):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1 a2")
        go_back_to_the_beginning(database)
        shop.handled.clear()

        shop.publish("a3")
        eventually(lambda: len(shop.handled) >= 3, lambda: shop.handled)

    assert shop.handled == ["a1", "a2", "a3"]
    assert caplog.records == []


@pytest.mark.usefixtures("frequent_checks")
def test_an_idle_consumer_notices_that_the_database_has_gone_back(shop, new_engine, database):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1")

        go_back_to_the_beginning(database)

        eventually(lambda: shop.handled == ["a1", "a1"], lambda: shop.handled)


@pytest.mark.usefixtures("rare_checks")
def test_a_position_that_an_operator_has_set_is_not_overwritten(shop, new_engine, database, caplog):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1")
        with failing_on(database, "durable_delivery", "INSERT"):
            shop.publish("unwanted")
            eventually(lambda: "waits for" in caplog.text)
            app.seek(shop.topic, to="now")

        handle(shop, app, "a2")

    assert shop.handled == ["a1", "a2"]


@pytest.mark.usefixtures("frequent_checks")
def test_the_position_passes_ignored_messages_from_time_to_time(shop, new_engine, database):
    with shop.consumer(new_engine()):
        shop.publish("x y", Echo)

        eventually(lambda: offsets(database) == [2])


@pytest.mark.usefixtures("rare_checks")
def test_ignored_messages_cost_no_write_until_the_shutdown(shop, new_engine, database):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1")
        shop.publish("x y", Echo)

        def is_acknowledged():
            [group] = shop.client.xinfo_groups(shop.topic)
            newest_id = shop.client.xinfo_stream(shop.topic)["last-generated-id"]
            return group["last-delivered-id"] == newest_id and not group["pending"]

        eventually(is_acknowledged)
        assert offsets(database) == [1]

    assert offsets(database) == [3]


@pytest.mark.usefixtures("frequent_checks")
def test_a_gap_stops_the_topic_until_an_operator_skips_it(shop, new_engine, database, caplog):
    with shop.consumer(new_engine()) as app:
        handle(shop, app, "a1")
    shop.publish("a2 a3 a4")
    shop.client.xtrim(shop.topic, maxlen=1, approximate=False)

    with shop.consumer(new_engine()) as app:
        eventually(lambda: not app.health().is_ready)
    with shop.consumer(new_engine()) as app:
        health = app.health()
        assert (health.is_live, health.is_ready) == (True, False)
        assert "2 messages of stream" in health.components["consumers"].detail
        assert re.search(r"last message read is from 2\S+Z", caplog.text)
        assert f"pragmatic-ddd topics seek {shop.topic} --to after-gap" in caplog.text
        assert shop.handled == ["a1"]

        app.seek(shop.topic, to="after-gap")
        eventually(lambda: shop.handled == ["a1", "a4"] and app.health().is_ready)

    assert rows(database, "SELECT gap FROM durable_position WHERE gap IS NOT NULL") == []
