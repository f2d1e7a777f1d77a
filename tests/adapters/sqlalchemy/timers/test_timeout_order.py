"""A saga's timeout waits for its instance's earlier events, and for nothing else."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_app import Retry
from pragmatic_ddd_app.runtime import catching_up, timer_loop
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.timers import firing, timeout_holds
from tests.support.durable.service import HOUR, TABLES, change, on_every_database, rows
from tests.support.durable.workflow import (
    EVENTS,
    Begun,
    Moved,
    Parcel,
    Trip,
    a_saga_app,
    fire,
    idle,
    logs,
    make_due,
    send,
)
from tests.support.waiting import eventually

TIMED_OUT = "later timeout+echo"


def an_app_with(engine, attempts=1, **arguments):
    app = a_saga_app(engine, sagas=[], **arguments)
    app.saga(Trip, retry=Retry(attempts=attempts, first_delay=10 * HOUR))
    return app


@pytest.fixture
def app(new_engine):
    return an_app_with(new_engine())


def begin(app, keys):
    for key in keys:
        send(app, Begun, "later", key, source=key)
    idle(app)


def reach_timeouts(app, database):
    """Make the timeouts an hour overdue, and the events that were sent so far older still."""
    idle(app)
    due_at = dt.datetime.now(dt.UTC) - HOUR
    change(database, TABLES.deliveries, created_at=due_at - HOUR)
    is_waiting = TABLES.timers.c.fire_at.is_not(None)
    change(database, TABLES.timers, is_waiting, due_at=due_at, fire_at=due_at)
    idle(app)


def skip(app, event):
    assert app.subscribers.named("durable.trip").skip([event.event_id], by="test", reason="test")
    idle(app)


@on_every_database
def test_a_timeout_waits_visibly_for_a_dead_letter_of_its_instance(app, database):
    with app:
        begin(app, "kl")
        first = send(app, Moved, "fail", source="a")
        idle(app)
        second = send(app, Moved, "fail", source="b")
        reach_timeouts(app, database)
        assert logs(database) == {"k": "later", "l": TIMED_OUT}
        (timer,) = app.timers.search().entries
        assert (timer.state, timer.last_error) == ("overdue", f"waits for event {first.event_id}")
        (check,) = [result for result in app.run_checks() if result.check == "timers"]
        assert f"show {first.event_id} --subscriber durable.trip" in check.findings[0].fix

        skip(app, first)
        assert logs(database)["k"] == "later"
        skip(app, second)
        assert logs(database)["k"] == TIMED_OUT


def test_a_timeout_waits_for_a_retry_and_for_an_event_that_it_blocks(new_engine, database):
    with an_app_with(new_engine(), attempts=2) as app:
        begin(app, "kl")
        retrying = send(app, Moved, "fail", "l")
        send(app, Moved, "end", "k")
        reach_timeouts(app, database)
        assert logs(database) == {"k": "later", "l": "later"}
        skip(app, retrying)
    assert logs(database) == {"k": "later end", "l": TIMED_OUT}


def test_an_event_that_was_stored_while_no_timeouts_fired_holds_an_overdue_one(app, database):
    with app:
        begin(app, "k")
        payment = send(app, Moved, "fail")
        idle(app)
    now = dt.datetime.now(dt.UTC)
    change(database, TABLES.deliveries, created_at=now - HOUR)
    change(database, TABLES.timers, due_at=now - 2 * HOUR, fire_at=now - 2 * HOUR)

    with app:
        idle(app)
        assert logs(database) == {"k": "later"}
        skip(app, payment)

    assert logs(database) == {"k": TIMED_OUT}


def test_an_event_that_was_stored_after_the_due_time_holds_nothing(app, database):
    with app:
        eventually(lambda: app._lifecycle.runtime.timers._resumed_at)
        begin(app, "k")
        send(app, Moved, "fail")
        idle(app)
        due_at = dt.datetime.now(dt.UTC) - HOUR
        change(database, TABLES.timers, due_at=due_at, fire_at=due_at)
        idle(app)
    assert logs(database) == {"k": TIMED_OUT}


@pytest.mark.parametrize(
    ("columns", "log"),
    [
        ({"payload": "{}", "saga_key": None}, TIMED_OUT),
        ({"payload": '{"aggregate_id":"a","key":null,"label":""}', "saga_key": None}, TIMED_OUT),
        ({"consumer_group": "other"}, TIMED_OUT),
        ({"event_type": "of.a-newer-release"}, "later"),
    ],
)
def test_only_an_event_of_the_group_whose_key_is_known_holds(app, database, columns, log):
    with app:
        begin(app, "k")
        send(app, Moved, "fail")
        idle(app)
        change(database, TABLES.deliveries, TABLES.deliveries.c.status == "FAILED", **columns)
        reach_timeouts(app, database)
    assert logs(database) == {"k": log}


def test_during_a_serializer_outage_an_event_holds_the_instance_of_its_aggregate(
    new_engine, database
):
    class Decrypting(OrjsonEventSerializer):
        def deserialize(self, payload, **options):
            if b"encrypted" in payload:
                raise ConnectionError
            return super().deserialize(payload, **options)

    serializer = Decrypting(EventTypeRegistry(*EVENTS))
    with an_app_with(new_engine(), attempts=2, serializer=serializer) as app:
        begin(app, "kl")
        send(app, Moved, "encrypted", source="k")
        reach_timeouts(app, database)
    assert logs(database) == {"k": "later", "l": TIMED_OUT}


def test_an_expired_early_event_holds_nothing(app, database):
    with app:
        send(app, Moved, "early")
        reach_timeouts(app, database)
        assert app.subscribers.with_dead_letters() == ["durable.trip"]
        begin(app, "k")
        reach_timeouts(app, database)
    assert logs(database) == {"k": "later early timeout+echo"}


def test_each_waiting_event_is_decoded_once_for_all_timeouts(new_engine, database, monkeypatch):
    monkeypatch.setattr(firing, "_BATCH_SIZE", 2)
    monkeypatch.setattr(timeout_holds, "_IDS_PER_PAGE", 3)
    monkeypatch.setattr(timeout_holds, "_MESSAGES_PER_PAGE", 2)
    monkeypatch.setattr(timer_loop, "_SCAN_SLICE_SECONDS", 0)
    monkeypatch.setattr(timer_loop, "_SCAN_REST", 0)
    decoded = []

    class Counting(OrjsonEventSerializer):
        def deserialize(self, payload, *, event_type, event_version):
            decoded.append(event_type)
            return super().deserialize(payload, event_type=event_type, event_version=event_version)

    with an_app_with(new_engine(), serializer=Counting(EventTypeRegistry(*EVENTS))) as app:
        begin(app, "bcdefgh")
        for key in "bcdefg":
            send(app, Moved, "fail", key)
        idle(app)
        decoded.clear()
        reach_timeouts(app, database)
    assert decoded.count(Moved.event_type) == 6
    assert logs(database) == dict.fromkeys("bcdefg", "later") | {"h": TIMED_OUT}


def test_a_scan_does_not_serve_a_timeout_that_became_due_later(app, database):
    with app:
        begin(app, "k")
    make_due(database)
    timers = app._subscriptions.durable.firing(["consume"], app._lifecycle.runtime.durable.store)
    earlier_scan = timeout_holds.UnfinishedEvents(dt.datetime.now(dt.UTC) - HOUR)
    with app.engine.begin() as connection:
        assert not timers.fire(connection, TimerKind.TIMEOUT, earlier_scan)
        assert timers.fire(connection, TimerKind.TIMEOUT).fired


def test_a_scan_from_before_a_failover_releases_no_timeout(app, database, monkeypatch):
    monkeypatch.setattr(timer_loop, "_SCAN_REST", 1_000_000)  # as with a large backlog
    monkeypatch.setattr(timer_loop, "_FIRING_RETRY_DELAY", dt.timedelta(milliseconds=10))
    latest = timer_loop._PacedScans.latest
    has_failed_over = threading.Event()

    def scan_and_fail_over(scans):
        result = latest(scans)
        if result is None or has_failed_over.is_set():
            return result
        change(database, TABLES.deliveries, is_payment, status="FAILED")
        has_failed_over.set()
        raise OutboxStoreError("the primary is gone")

    with app:
        begin(app, "k")
        payment = send(app, Moved, "fail")
        idle(app)
        is_payment = TABLES.deliveries.c.message_id == str(payment.event_id)
        change(database, TABLES.deliveries, is_payment, status="DONE")  # on the primary alone
        monkeypatch.setattr(timer_loop._PacedScans, "latest", scan_and_fail_over)
        reach_timeouts(app, database)

    assert has_failed_over.is_set()
    assert logs(database) == {"k": "later"}


def test_after_a_database_outage_timeouts_wait_for_the_outbox(new_engine, database):
    def rename(old, new):
        with database.begin() as connection:
            connection.exec_driver_sql(f"ALTER TABLE {old} RENAME TO {new}")

    app = an_app_with(new_engine(), settings={"durable.poll-interval": "50ms"})
    with app:
        begin(app, "k")
        rename("durable_timer", "unavailable")
        try:
            eventually(lambda: not app.health().components["timers"].is_ready)
            # An event from the downtime, which the relay has not reached yet.
            change(
                database,
                app.store.table,
                status="PENDING",
                due_at=dt.datetime.now(dt.UTC) + HOUR / 60,
            )
            with database.begin() as connection:
                connection.exec_driver_sql(
                    "UPDATE unavailable SET fire_at = created_at WHERE fire_at IS NOT NULL"
                )
        finally:
            rename("unavailable", "durable_timer")
        eventually(lambda: app.health().components["timers"].is_ready)
        assert rows(database, "SELECT name FROM durable_timer WHERE fire_at IS NOT NULL") == [
            ("limit",)
        ]

        change(database, app.store.table, status="SENT")
        eventually(lambda: logs(database) == {"k": TIMED_OUT})


def test_timeouts_wait_up_to_a_minute_for_the_consumer_and_then_for_messages_in_transit():
    state = {"now": 0, "is_ready": True}
    period = catching_up.CatchingUp(
        timers=None,
        transactions=None,
        reads_outbox=False,
        is_receiving=lambda: state["is_ready"],
        monotonic=lambda: state["now"],
    )

    def waits(now, *, is_ready):
        state.update(now=now, is_ready=is_ready)
        return period.is_in_progress()

    assert not waits(0, is_ready=True)
    assert waits(10, is_ready=False)
    assert waits(14, is_ready=True)
    assert not waits(16, is_ready=True)
    assert not waits(61, is_ready=False)
    period.begin_after_outage()
    assert waits(62, is_ready=True)


def test_the_tester_holds_a_timeout_until_the_replay(app, database):
    tester = OutboxTester(app)
    try:
        send(app, Begun, "later")
        send(app, Moved, "fail")
        tester.advance(2 * HOUR, raise_errors=False)
        assert logs(database) == {"k": "later"}

        repaired = sa.func.replace(TABLES.deliveries.c.payload, "fail", "paid")
        change(database, TABLES.deliveries, payload=repaired)
        tester.replay("durable.trip")
        tester.deliver()
        assert logs(database) == {"k": "later paid timeout+echo"}
    finally:
        tester.close()


def schedule_reminders(app, database, count):
    with app.session() as session, session.begin():
        for number in range(1, count + 1):
            parcel = Parcel(id=number)
            parcel.remind("due")
            session.add(parcel)
    make_due(database)


def test_failing_timers_share_their_statements_and_their_log_record(app, database, caplog):
    schedule_reminders(app, database, 40)
    change(database, TABLES.timers, TABLES.timers.c.aggregate_id != "40", payload="{}")
    statements = []
    with app.engine.begin() as connection:
        sa.event.listen(connection, "before_cursor_execute", lambda *call: statements.append(call))
        result = fire(app, connection)

    assert (len(result.failed), len(result.fired)) == (39, 1)
    assert len(statements) < 15
    assert caplog.text.count("cannot fire") == 1


def test_slow_decoding_ends_a_batch_early(app, database, monkeypatch):
    monkeypatch.setattr(firing, "_BUDGET_SECONDS", -1)
    schedule_reminders(app, database, 2)
    with app.engine.begin() as connection:
        assert [len(fire(app, connection).fired) for _ in range(3)] == [1, 1, 0]


def test_an_early_event_does_not_expire_while_the_process_catches_up(app, database, monkeypatch):
    checked = threading.Event()

    def is_in_progress(_period):
        checked.set()
        return True

    with app:
        send(app, Moved, "early")
        idle(app)
    make_due(database)
    monkeypatch.setattr(catching_up.CatchingUp, "is_in_progress", is_in_progress)

    with app:
        eventually(lambda: checked.is_set() or app.subscribers.with_dead_letters())
        send(app, Begun, "start")
        idle(app)
        assert not app.subscribers.with_dead_letters()

    assert logs(database) == {"k": "start early"}
