"""What a worker takes from the outbox at its start, and what it must leave alone."""

import datetime as dt
from unittest import mock

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.events.positions import positions_of
from pragmatic_ddd_app.runtime import missed_events
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.absence.shop import DAY, Invoice
from tests.support.durable.service import HOUR, TABLES, Echo, Step, change, rows

pytestmark = pytest.mark.service("redis")


@pytest.fixture
def stopped(shop):
    """A service whose worker has handled ``a1``, and has just stopped."""
    shop.send("a1")
    shop.work()
    shop.pass_time(HOUR / 30)
    return shop


def test_expired_events_are_handled_before_later_ones(stopped):
    stopped.send("a2 a3")
    stopped.pass_time(10 * DAY)
    stopped.expire()
    stopped.purge_outbox()
    stopped.send("a4")

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a2", "a3", "a4"]


def test_a_backlog_that_was_skipped_on_an_intact_broker_is_not_copied(stopped):
    stopped.send("a2")
    stopped.skip_backlog()
    stopped.pass_time(DAY)

    stopped.work()

    assert stopped.handled["ledger"] == ["a1"]


def test_an_ordinary_start_does_not_ask_the_broker_despite_a_retired_subscription(stopped):
    del stopped.subscribers["invoices"]
    stopped.pass_time(DAY)
    stopped.send("a2")
    with stopped.app(roles="consume") as worker:
        stopped.drain(worker)
        positions = positions_of(worker.event_manager)

    with mock.patch.object(type(positions), "unread") as ask:
        stopped.work()

    ask.assert_not_called()


def test_the_backlog_at_the_stop_is_not_overtaken(stopped):
    stopped.send("a2")
    stopped.pass_time(5 * HOUR)
    with stopped.app({"durable.receive": False}, roles="consume"):
        stopped.send("a3")
    stopped.pass_time(DAY)
    stopped.expire(keep=lambda unread: unread)

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a2", "a3"]


def test_a_name_that_was_never_handled_keeps_its_place_in_the_backlog(stopped):
    stopped.send_all([(Echo, "a2"), (Invoice, "i1")])
    stopped.pass_time(HOUR / 60)
    with stopped.app({"durable.receive": False}, roles="consume"):
        stopped.send("a3")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled == {"ledger": ["a1", "a2", "a3"], "invoices": ["i1"]}


def test_a_returning_worker_keeps_the_order_of_a_live_subscribers_backlog(stopped):
    stopped.pass_time(2 * HOUR)
    stopped.send("a2")
    stopped.work(subscribers=["ledger"])
    stopped.send_all([(Echo, "a3"), (Step, "a4")])
    stopped.heartbeat("ledger")
    stopped.expire(keep=lambda unread: unread)

    stopped.work(subscribers=["invoices"])
    stopped.work(subscribers=["ledger"])

    assert stopped.handled["ledger"] == ["a1", "a2", "a3", "a4"]


@pytest.mark.parametrize("kind", [Step, Echo])
def test_the_backlog_of_a_partition_that_was_behind_is_not_overtaken(stopped, kind):
    stopped.send("b2", kind)
    stopped.skip_backlog()  # the database cannot tell this from a partition that is behind
    stopped.send("a3")
    stopped.work()
    stopped.send("b4")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a3", "b2", "b4"]


def _fall_behind(shop, labels):
    """Leave these unread for five hours, while the consumer reads the other partition."""
    shop.send(labels)
    shop.skip_backlog()  # the database cannot tell this from a partition that is behind
    shop.pass_time(5 * HOUR)
    shop.send("a9")
    shop.work()


def test_a_copy_takes_along_the_earlier_events_of_its_aggregate_only(stopped):
    _fall_behind(stopped, "b2 c3 b4")
    stopped.send("b5")
    stopped.pass_time(DAY)
    stopped.expire()
    stopped.purge_outbox(DAY + HOUR)

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a9", "b2", "b4", "b5"]


def test_the_search_for_a_backlog_follows_it_and_ends_before_older_rows(stopped, monkeypatch):
    monkeypatch.setattr(missed_events, "_RECEIVED_ROWS", 2, raising=False)
    # If a step ends exactly at b1, the next one includes it again, so up to four of these are read.
    for label in ("c1", "c2", "c3", "c4", "c5"):  # the rows of one batch can have the same time
        stopped.send(label)
    stopped.work()
    _fall_behind(stopped, "b1 b2 b3 b4 b5")
    stopped.send("b6")
    stopped.pass_time(DAY)
    stopped.expire()
    read_ids = set()
    read_sent = missed_events.read_sent

    def recording(*arguments, **options):
        found = read_sent(*arguments, **options)
        read_ids.update(row.id for row in found)
        return found

    monkeypatch.setattr(missed_events, "read_sent", recording)

    stopped.work()

    assert stopped.handled["ledger"][-7:] == ["a9", "b1", "b2", "b3", "b4", "b5", "b6"]
    assert min(read_ids) > 2  # a1 and c1


def test_a_copy_leaves_the_skipped_events_that_the_consumer_has_passed(stopped):
    _fall_behind(stopped, "a2")
    stopped.send("a10")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a9", "a10"]


def test_a_partition_that_was_behind_from_the_first_start_is_not_overtaken(shop):
    shop.send("a1")
    shop.work()
    _fall_behind(shop, "b2")
    now = dt.datetime.now(dt.UTC)
    change(shop.engine, TABLES.deliveries, sa.true(), created_at=now, status_at=now)
    shop.send("b3")
    shop.pass_time(DAY)
    shop.expire()

    shop.work()

    assert shop.handled["ledger"] == ["a1", "a9", "b2", "b3"]


def test_a_new_subscriber_does_not_hide_the_backlog_of_an_older_one(stopped):
    stopped.subscribers["mail"] = [Step]
    _fall_behind(stopped, "b2")
    stopped.send("b3")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled == {"ledger": ["a1", "a9", "b2", "b3"], "mail": ["a9", "b2", "b3"]}


def test_a_copy_does_not_take_along_an_event_whose_delivery_was_purged(stopped):
    stopped.send("b2")
    stopped.work()
    stopped.pass_time(10 * DAY)
    with stopped.engine.begin() as connection:  # b2 is purged, and a1 was handled late
        connection.execute(TABLES.deliveries.delete().where(TABLES.deliveries.c.id == 2))
    now = dt.datetime.now(dt.UTC)
    change(stopped.engine, TABLES.deliveries, sa.true(), status_at=now - DAY)
    stopped.send("a3")
    stopped.work()
    stopped.send("b4")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "b2", "a3", "b4"]


def test_a_backlog_that_only_the_broker_still_has_is_not_overtaken(stopped):
    stopped.send("a2")
    stopped.pass_time(2 * DAY)
    stopped.heartbeat("ledger")
    stopped.heartbeat("invoices")
    stopped.purge_outbox(DAY)
    stopped.send("a3")
    stopped.pass_time(DAY)
    stopped.expire(keep=lambda unread: unread)
    for stream in stopped.streams:  # the count of read entries, which the aging has dropped
        (group,) = stopped.redis.xinfo_groups(stream)
        counts = stopped.redis.xinfo_stream(stream)
        read = counts["entries-added"] - counts["length"]
        stopped.redis.xgroup_setid(stream, stopped.group, group["last-delivered-id"], read)

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a2", "a3"]


def test_a_purged_backlog_is_not_overtaken_after_the_loss_of_the_position(stopped):
    stopped.send("a2")
    stopped.pass_time(8 * DAY)
    with stopped.engine.begin() as connection:  # as a purge by the clock does
        connection.execute(outbox_message.delete())
    stopped.forget_position()
    stopped.send("a3")

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a2", "a3"]


def test_a_backlog_from_before_the_first_delivery_is_not_overtaken(shop):
    shop.send("a1")
    shop.work()
    shop.send("a2")
    shop.pass_time(HOUR)
    now = dt.datetime.now(dt.UTC)
    change(shop.engine, TABLES.deliveries, sa.true(), created_at=now, status_at=now)
    shop.heartbeat("ledger")
    shop.send("a3")
    shop.pass_time(DAY)
    shop.expire(keep=lambda unread: unread)

    shop.work()

    assert shop.handled["ledger"] == ["a1", "a2", "a3"]


def test_a_replayed_dead_letter_does_not_bring_back_later_events(stopped):
    stopped.send("b2")
    stopped.work()
    stopped.pass_time(10 * DAY)
    with stopped.engine.begin() as connection:  # b2 is purged, and a1 has just been replayed
        connection.execute(TABLES.deliveries.delete().where(TABLES.deliveries.c.id == 2))
    change(stopped.engine, TABLES.deliveries, sa.true(), status_at=dt.datetime.now(dt.UTC))
    stopped.heartbeat("ledger")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "b2"]


def test_an_event_from_before_its_subscription_does_not_follow_a_later_one(shop):
    shop.subscribers["ledger"] = [Step]
    shop.send("a1")
    shop.work()
    shop.send_all([(Echo, "a2"), (Step, "a3")])
    shop.work()
    shop.pass_time(DAY)
    shop.expire()
    shop.subscribers["ledger"] = [Step, Echo]

    shop.work()

    assert shop.handled["ledger"] == ["a1", "a3"]


def test_an_event_whose_delivery_was_purged_is_not_copied(stopped):
    stopped.send("a2")
    stopped.work()
    with stopped.engine.begin() as connection:  # as a purge by the clock does
        connection.execute(TABLES.deliveries.delete().where(TABLES.deliveries.c.id == 1))
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a2"]


def test_a_name_that_was_subscribed_to_in_the_absence_keeps_its_place(shop):
    shop.subscribers["ledger"] = [Step]
    shop.send("a1")
    shop.work()
    shop.pass_time(HOUR)
    shop.send_all([(Echo, "a2"), (Step, "a3")])
    shop.pass_time(DAY)
    shop.expire(keep=lambda unread: unread)
    shop.subscribers["ledger"] = [Step, Echo]

    shop.work()

    assert shop.handled["ledger"] == ["a1", "a2", "a3"]


def test_a_group_that_has_handled_nothing_gets_only_its_jobs(shop):
    """A consumer that was not durable may have handled the events."""
    shop.send_all([(Step, "a1"), (Invoice, "i1")])
    shop.pass_time(DAY)
    shop.expire()

    shop.work()

    assert shop.handled == {"invoices": ["i1"]}


def test_a_name_that_is_served_elsewhere_is_not_copied(stopped):
    stopped.settings["durable.served-elsewhere"] = Invoice.event_type
    stopped.send("i1", Invoice)
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert "invoices" not in stopped.handled


def test_an_invalid_row_does_not_fail_the_start(stopped):
    stopped.send("b2 a3")
    change(stopped.engine, outbox_message, outbox_message.c.aggregate_id == "b", headers="[")
    stopped.pass_time(DAY)
    stopped.expire()

    stopped.work()

    assert stopped.handled["ledger"] == ["a1", "a3"]


def test_a_returning_worker_keeps_the_deliveries_that_show_duplicates(stopped):
    stopped.pass_time(10 * DAY)
    stopped.forget_position()

    with stopped.app(roles="consume") as worker:
        stopped.purge_deliveries(worker)
        stopped.drain(worker)

    assert stopped.handled["ledger"] == ["a1"]
    assert rows(stopped.engine, "SELECT id FROM durable_delivery") == [(1,)]
