"""Status, search, bulk replay and skip, and resend, on every database."""

import datetime as dt
import threading
from collections import defaultdict

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.ports import OutboxStatus, Receipt
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_sqlalchemy.operations import MessageFilter, OutboxOperations
from tests.support.databases import outbox_database, sqlite_engine
from tests.support.sqlalchemy.outboxes import lasting_outbox  # noqa: F401
from tests.support.waiting import eventually

AN_HOUR = dt.timedelta(hours=1)
TOKYO = dt.timezone(dt.timedelta(hours=9))


@pytest.fixture
def outbox(lasting_outbox):  # noqa: F811
    lasting_outbox.clear()
    return lasting_outbox


@pytest.fixture
def operations(outbox):
    return OutboxOperations(outbox.store(), batch_size=3)


def claim(store, *names):
    """Store and claim messages whose names start with their aggregate's id, as in ``a-1``."""
    stored = store.store([a_message(name, of=name.partition("-")[0]) for name in names])
    return store.claim([row.id for row in stored], lease=A_MINUTE)


def send(store, *names):
    assert store.mark_sent(delivered(*claim(store, *names))) == len(names)


def fail(store, *names, error="refused"):
    assert store.mark_failed(failed(*claim(store, *names), error=error)) == len(names)


def found(operations, **conditions):
    page = operations.search(MessageFilter(**conditions), limit=1000)
    return [entry.message.message_id for entry in page.entries]


def interrupt(_):
    raise KeyboardInterrupt


def test_status_names_the_blocked_aggregates_and_their_errors(operations, outbox):
    store = operations.store
    assert attrs.astuple(operations.status())[:6] == (0, 0, 0, dt.timedelta(), 0, 0)
    send(store, "a-0", "s-1", "s-2")
    fail(store, "a-1", error="no shelf")
    fail(store, "b-1", error="too large")
    store.retry_later(failed(*claim(store, "c-1"), error="timed out"))
    claim(store, "d-1")
    claim(store, "a-2", "b-2", "b-3", "c-2", "c-3", "c-4", "d-2")
    outbox.pass_time(dt.timedelta(seconds=20))

    report = operations.status()

    assert (report.pending, report.processing, report.failed) == (8, 1, 2)
    assert 19 < report.oldest_unsent_age.total_seconds() < 60
    assert report.sent_per_second == 3 / 60
    assert [
        (blocked.message_id, blocked.waiting, blocked.status, blocked.error)
        for blocked in report.blocked
    ] == [
        ("b-1", 2, "FAILED", "too large"),
        ("a-1", 1, "FAILED", "no shelf"),
        ("c-1", 3, "PENDING", "timed out"),
    ]
    outbox.pass_time(A_MINUTE)
    later = operations.status(limit=1)
    assert (later.blocked_aggregates, len(later.blocked), later.sent_per_second) == (3, 1, 0)


def test_the_work_of_status_does_not_grow_with_sent_rows(tmp_path):
    steps = []

    def count_steps(connection, _):
        connection.set_progress_handler(lambda: steps.append(1), 10)

    def cost():
        steps.clear()
        operations.status()
        operations.dead_letter_ids()
        return len(steps)

    engine = sqlite_engine(tmp_path)
    sa.event.listen(engine, "connect", count_steps)
    with outbox_database(engine) as database:
        operations = OutboxOperations(database.store())
        fail(operations.store, "a-1")
        before = cost()
        send(operations.store, *(f"{number}-1" for number in range(1000)))
        database.pass_time(AN_HOUR)

        assert cost() < 2 * before


def test_search_applies_every_condition(operations, outbox):
    store = operations.store
    send(store, "a-1")
    outbox.pass_time(AN_HOUR)
    fail(store, "a-2", error="100% Full")
    fail(store, "b-1", error="1000 full")
    claim(store, "b-2")
    recently = (operations.database_time() - A_MINUTE).astimezone(TOKYO)

    assert found(operations) == ["a-1", "a-2", "b-1", "b-2"]
    assert found(operations, statuses=["FAILED"]) == ["a-2", "b-1"]
    assert found(operations, statuses=["FAILED", "PENDING"], aggregate_id="b") == ["b-1", "b-2"]
    assert found(operations, statuses=["SENT", "PENDING"]) == ["a-1", "b-2"]
    assert found(operations, error="0% full") == ["a-2"]
    assert found(operations, event_type="shop.order.paid", until=recently) == ["a-1"]
    assert found(operations, aggregate_type="shop.order", since=recently) == ["a-2", "b-1", "b-2"]
    assert found(operations, event_type="other") == found(operations, aggregate_type="other") == []
    assert operations.count(MessageFilter(sent_until=recently)) == 1


@pytest.mark.parametrize("newest_first", [False, True])
def test_pages_cover_every_message_once(operations, newest_first):
    names = [f"a-{number}" for number in range(4)]
    send(operations.store, *names)

    first = operations.search(limit=2, newest_first=newest_first)
    last = operations.search(limit=2, newest_first=newest_first, after_id=first.next_after_id)

    seen = [entry.message.message_id for entry in first.entries + last.entries]
    assert (seen, last.next_after_id) == (sorted(names, reverse=newest_first), None)


def test_a_message_comes_with_its_nearest_neighbors(operations):
    send(operations.store, "a-1", "a-2", "a-3", "b-1", "a-4", "a-5")

    detail = operations.message("a-4", context=2)

    assert [entry.message.message_id for entry in detail.timeline] == ["a-2", "a-3", "a-4", "a-5"]
    assert detail.entry.receipt == "receipt"
    assert operations.message("unknown") is None


def test_an_interrupted_replay_can_be_repeated(operations):
    fail(operations.store, *(f"{number}-1" for number in range(7)), error="no shelf")
    fail(operations.store, "other-1")
    where, batches = MessageFilter(error="shelf"), []

    with pytest.raises(KeyboardInterrupt):
        operations.replay(where, on_progress=interrupt)

    assert operations.replay(where, on_progress=batches.append) == 4
    assert batches == [3, 1]
    assert found(operations, statuses=["FAILED"]) == ["other-1"]


def test_a_skipped_message_is_replayed_only_out_of_order(operations):
    fail(operations.store, "a-1", "b-1")

    assert operations.skip(MessageFilter(statuses=["SENT"]), by="ops", reason="test") == 0
    assert operations.skip(["a-1", "a-1", "unknown"], by="ops", reason="test") == 1
    assert operations.replay(MessageFilter(aggregate_id="a")) == 0
    assert operations.replay(MessageFilter(aggregate_id="a"), out_of_order=True) == 1


def test_resend_requeues_only_sent_messages_in_the_range(operations, outbox):
    store = operations.store
    send(store, "a-1")
    outbox.pass_time(AN_HOUR)
    send(store, "a-2", "b-1")
    fail(store, "c-1")
    store.skip(["c-1"], by="ops", reason="test")
    outbox.pass_time(AN_HOUR)
    send(store, "a-3")
    now = operations.database_time().astimezone(TOKYO)

    assert operations.resend(since=now - AN_HOUR - A_MINUTE, until=now - A_MINUTE) == 2
    assert found(operations, statuses=["PENDING"]) == ["a-2", "b-1"]


def test_overlapping_resends_requeue_a_message_once(operations, outbox):
    store = operations.store
    send(store, *(f"{number}-1" for number in range(30)))
    outbox.pass_time(A_MINUTE)
    until, counts = operations.database_time() - A_MINUTE / 2, []

    def resend_the_rest(_):
        counts.append(operations.resend(since=until - AN_HOUR, until=until))
        store.mark_sent(delivered(*store.claim_pending(batch_size=100, lease=A_MINUTE)))

    first = operations.resend(since=until - AN_HOUR, until=until, on_progress=resend_the_rest)

    assert first + sum(counts) == 30


class Broker:
    longest_call = dt.timedelta(seconds=1)
    side_by_side = 4

    def __init__(self):
        self.received = defaultdict(list)
        self._lock = threading.Lock()

    def publish_stored(self, message):
        with self._lock:
            self.received[message.aggregate_id].append(message.message_id)
        return Receipt("again")


def wait_until_sent(store):
    def is_sent():
        backlog = store.backlog()
        return not backlog.pending and not backlog.processing

    eventually(is_sent, store.backlog, seconds=30)


def test_resend_keeps_order_with_running_relays_new_events_and_an_interruption(operations, outbox):
    store, broker = operations.store, Broker()
    keys = [str(key) for key in range(8)]
    send(store, *(f"{key}-{number}" for number in range(12) for key in keys))
    outbox.pass_time(A_MINUTE)
    until = operations.database_time() - A_MINUTE / 2
    config = OutboxRelayConfig(poll_interval=dt.timedelta(milliseconds=10), batch_size=5)
    followed = set()

    def store_successors(_):
        """As soon as an aggregate's resend has begun, give it an event that must come last."""
        pending = found(operations, statuses=["PENDING", "PROCESSING"])
        pending += found(operations, sent_since=until)
        begun = {name.partition("-")[0] for name in pending} - followed
        store.store([a_message(f"{key}-12", of=key) for key in begun])
        followed.update(begun)

    def then_interrupt(count):
        store_successors(count)
        raise KeyboardInterrupt

    with (
        OutboxRelay(store=store, publisher=broker, config=config),
        OutboxRelay(store=store, publisher=broker, config=config),
    ):
        with pytest.raises(KeyboardInterrupt):
            operations.resend(since=until - AN_HOUR, until=until, on_progress=then_interrupt)
        wait_until_sent(store)
        assert 0 < len(broker.received) < len(keys)
        operations.resend(since=until - AN_HOUR, until=until, on_progress=store_successors)
        wait_until_sent(store)

    assert broker.received == {key: [f"{key}-{number}" for number in range(13)] for key in keys}
    assert operations.resend(since=until - AN_HOUR, until=until) == 0


@pytest.mark.parametrize(
    ("conditions", "problem"),
    [
        ({"statuses": ["DEAD"]}, "statuses must be among"),
        ({"error": ""}, "error must be non-empty"),
        ({"aggregate_id": "a\0"}, "aggregate_id must be non-empty text without NUL"),
        ({"since": dt.datetime(2026, 1, 1)}, "since must have a time zone"),  # noqa: DTZ001
        (
            {
                "sent_since": dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
                "sent_until": dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
            },
            "must not be after sent_until",
        ),
    ],
)
def test_an_invalid_filter_is_rejected(conditions, problem):
    with pytest.raises(ValueError, match=problem):
        MessageFilter(**conditions)


def test_a_single_status_needs_no_list():
    assert MessageFilter(statuses="SENT").statuses == {OutboxStatus.SENT}


def test_an_open_ended_resend_repeats_what_is_sent_before_an_aggregates_turn(operations):
    store, keys = operations.store, "abcdefghijklmnop"
    since = operations.database_time() - A_MINUTE
    send(store, *(f"{key}-1" for key in keys))
    in_flight, overtaking = claim(store, *(f"{key}-2" for key in keys)), []

    def send_later_events(count):
        if count and not overtaking:
            waiting = {name[0] for name in found(operations, statuses=["PENDING"])}
            overtaking.extend(key for key in keys if key not in waiting)
            store.mark_sent(
                delivered(*(c for c in in_flight if c.message.aggregate_id in overtaking))
            )
            send(store, *(f"{key}-3" for key in overtaking))

    operations.resend(since=since, on_progress=send_later_events)

    pending = found(operations, statuses=["PENDING"])
    assert overtaking
    for key in overtaking:
        assert [name for name in pending if name[0] == key] == [f"{key}-1", f"{key}-2", f"{key}-3"]


def test_resend_warns_about_rows_that_are_purged_meanwhile(operations, outbox, caplog):
    send(operations.store, *(f"{number}-1" for number in range(30)))
    outbox.pass_time(A_MINUTE)

    resent = operations.resend(
        since=operations.database_time() - AN_HOUR,
        on_progress=lambda _: operations.store.purge(older_than=dt.timedelta()),
    )

    assert f"{30 - resent} messages were purged before they could be resent" in caplog.text
