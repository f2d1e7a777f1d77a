"""Retries, dead letters, pauses, batches and outages."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    OutboxStoreError,
)
from pragmatic_ddd_app import MessageContext, Retry, RetryLater
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.rows import utc
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    on_servers,
    pass_time,
    publish,
    rows,
    states,
)
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)


@on_every_database
def test_a_failure_delays_only_that_subscriber_and_that_aggregate(app, database):
    attempts, audited = [], []
    app.subscriber("audit", event_type=Step)(audited.append)

    @app.subscriber("ship", retry=Retry(attempts=3, first_delay=MILLISECOND))
    def ship(event: Step, session: Session, context: MessageContext):
        session.add(Note(label=event.label))
        session.flush()
        if event.label == "a2":
            attempts.append(context.attempt)
            session.execute(sa.text("SELECT * FROM missing"))

    with app:
        publish(app, "a1 a2 a3 b1 b2")
        eventually(lambda: ("FAILED", 3) in states(database))
        assert app.wait_until_idle(PATIENCE)
    assert (notes(database, "a"), notes(database, "b")) == (["a1"], ["b1", "b2"])
    assert (attempts, len(audited)) == ([1, 2, 3], 5)
    assert "in ship" in rows(database, "SELECT max(traceback) FROM durable_delivery")[0][0]


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ValueError(), ("RETRYING", 1)),
        (SystemExit(), ("RETRYING", 1)),
        (KeyError(), ("FAILED", 1)),
        (IndexError(), ("RETRYING", 0)),
        (sa.exc.TimeoutError(), ("RETRYING", 0)),
        (RetryLater(HOUR), ("RETRYING", 0)),
        (BrokerUnavailableError("id", "topic", "down"), ("RETRYING", 0)),
    ],
)
def test_the_exception_decides_whether_an_attempt_is_used(app, database, error, state):
    @app.subscriber(
        "ship", retry=Retry(first_delay=HOUR, give_up_on=[KeyError], pause_on=[LookupError])
    )
    def ship(event: Step):
        raise error

    with app:
        publish(app, "a1 a2")
        assert app.wait_until_idle(PATIENCE)
    assert states(database) == [state, ("PENDING", 0)]


def test_attempts_delays_and_dependencies_survive_a_restart(app, database):
    calls = []
    app.subscriber("later", event_type=Step, delay=7 * 24 * HOUR)(lambda _: calls.append("later"))
    app.subscriber("last", event_type=Step, depends_on=["ship", "later"])(
        lambda _: calls.append("last")
    )

    @app.subscriber("ship", retry=Retry(first_delay=6 * HOUR))
    def ship(event: Step, context: MessageContext):
        calls.append(context.attempt)
        assert context.attempt == 2

    for labels in ("a1", ""):
        with app:
            publish(app, labels)
            assert app.wait_until_idle(PATIENCE)
        assert calls == [1]
    pass_time(database)
    with app:
        eventually(lambda: "last" in calls)
    assert calls in ([1, 2, "later", "last"], [1, "later", 2, "last"])


def test_a_paused_subscriber_probes_with_one_event_and_resumes(app, database):
    sizes, retry = [], Retry(attempts=1, first_delay=10 * MILLISECOND, pause_on=[ConnectionError])

    @app.subscriber("ship", batch_size=10, retry=retry)
    def ship(events: list[Step], session: Session):
        sizes.append(len(events))
        if len(sizes) < 4:
            raise ConnectionError
        session.add_all(Note(label=event.label) for event in events)

    publish(app, "a1 a2 a3")
    with app:
        eventually(lambda: len(notes(database)) == 3)
    assert (sizes, notes(database)) == ([3, 1, 1, 1, 2], ["a1", "a2", "a3"])


@on_every_database
def test_a_failed_batch_is_split_until_the_failing_event_is_alone(app, database):
    @app.subscriber(
        "index", batch_size=100, retry=ONCE, condition=lambda event: event.label != "c1"
    )
    def index(events: list[Step], session: Session):
        session.add_all(Note(label=event.label) for event in events)
        session.flush()
        assert all(event.label != "a2" for event in events)

    with app:
        publish(app, "a1 b1 a2 b2 a3 b3 c1 c2")
        assert app.wait_until_idle(PATIENCE)
    assert [notes(database, key) for key in "abc"] == [["a1"], ["b1", "b2", "b3"], ["c2"]]
    assert states(database, "status <> 'DONE'") == [("FAILED", 1), ("PENDING", 0)]


@pytest.mark.parametrize(
    ("fields", "state"),
    [({"payload": "{"}, ("FAILED", 1)), ({"event_version": 2}, ("RETRYING", 0))],
)
def test_an_undecodable_event_blocks_only_its_aggregate(app, database, fields, state):
    seen = []
    app.subscriber("index", event_type=Step, batch_size=10, retry=ONCE)(seen.extend)
    publish(app, "a1 a2 a3 b1")
    change(database, app.store.table, app.store.table.c.payload.contains('"a2"'), **fields)
    with app:
        assert app.wait_until_idle(PATIENCE)
    assert sorted(event.label for event in seen) == ["a1", "b1"]
    assert states(database, "status <> 'DONE'") == [state, ("PENDING", 0)]


def test_returning_retry_later_is_a_failure(app, database):
    app.subscriber("ship", event_type=Step, retry=ONCE)(lambda _: RetryLater(HOUR))
    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    assert states(database) == [("FAILED", 1)]


def test_retry_later_in_a_batch_delays_only_its_aggregate(app, database):
    @app.subscriber("index", batch_size=10)
    def index(events: list[Step]):
        if any(event.label == "a1" for event in events):
            raise RetryLater(HOUR)

    with app:
        publish(app, "a1 b1 c1")
        assert app.wait_until_idle(PATIENCE)
    assert states(database) == [("RETRYING", 0), ("DONE", 0), ("DONE", 0)]


@pytest.mark.slow
def test_a_probe_whose_condition_is_false_does_not_end_the_pause(app, caplog):
    caplog.set_level("INFO")
    calls, retry = [], Retry(first_delay=10 * MILLISECOND, pause_on=[ConnectionError])

    @app.subscriber("ship", retry=retry, condition=lambda event: event.label != "b1")
    def ship(event: Step):
        calls.append(event.label)
        raise ConnectionError

    with app:
        publish(app, "a1 b1 b2")
        eventually(lambda: "b2" in calls)
    assert "has resumed" not in caplog.text


def test_an_unordered_subscriber_continues_behind_a_dead_letter(app, database):
    @app.subscriber("mail", ordered=False, retry=ONCE)
    def mail(event: Step):
        assert event.label != "a1"

    with app:
        publish(app, "a1 a2")
        assert app.wait_until_idle(PATIENCE)
    assert states(database) == [("FAILED", 1), ("DONE", 0)]


@on_servers
def test_a_database_outage_uses_no_attempts(database, new_engine):
    started, resume, mails = threading.Barrier(4), threading.Event(), []

    def wait():
        if not resume.is_set():
            started.wait(30)
            assert resume.wait(30)

    with TcpGate((database.url.host, database.url.port)) as gate:
        app = an_app(new_engine(database.url.set(port=gate.port)))

        @app.subscriber("given", retry=ONCE)
        def given(event: Step, session: Session):
            wait()
            session.add(Note(label="given"))

        @app.subscriber("own", retry=ONCE)
        def own(event: Step):
            wait()
            with app.session() as session, session.begin():
                session.add(Note(label="own"))

        @app.subscriber("none", retry=ONCE)
        def mail(event: Step):
            wait()
            mails.append(event)

        with app:
            publish(app, "a1")
            started.wait(30)
            with gate.shut():
                resume.set()
                eventually(lambda: not app._lifecycle.runtime.durable.scheduler.running())
                eventually(lambda: not app.health().components["subscribers"].is_ready)
            eventually(lambda: states(database) == [("DONE", 0)] * 3)
            eventually(lambda: app.health().components["subscribers"].is_ready)
    assert (sorted(notes(database)), len(mails)) == (["given", "own"], 1)


def test_a_batch_is_not_repeated_if_marking_it_as_done_fails(app, database, monkeypatch):
    def lose_connection(_store, _deliveries):
        raise OutboxStoreError("the connection was lost")

    monkeypatch.setattr(SqlAlchemyDeliveryStore, "complete", lose_connection)
    batches = []

    @app.subscriber("index", batch_size=10)
    def index(events: list[Step]):
        batches.append([event.label for event in events])

    publish(app, "a1 a2 a3")
    with app:
        assert app.wait_until_idle(PATIENCE)
    assert batches == [["a1", "a2", "a3"]]
    assert states(database) == [("DONE", 0)] * 3


@pytest.mark.slow
def test_a_probe_is_due_within_a_minute_even_if_the_retry_delay_is_longer(app, database):
    @app.subscriber("ship", retry=Retry(first_delay=HOUR, pause_on=[ConnectionError]))
    def ship(event: Step):
        raise ConnectionError

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)

    ((probe_at,),) = rows(database, "SELECT probe_at FROM durable_subscription")
    assert utc(probe_at) <= dt.datetime.now(dt.UTC) + dt.timedelta(minutes=1)


def test_a_repeated_traceback_is_logged_briefly_unless_the_event_is_dead_lettered(
    app, database, caplog
):
    @app.subscriber("ship", retry=Retry(first_delay=HOUR, max_delay=HOUR))
    def ship(event: Step):
        if event.label == "c1":
            raise ValueError("from another line")
        raise ValueError(f"cannot ship {event.label}")

    @app.subscriber("audit", retry=ONCE)
    def audit(event: Step):
        raise ValueError("cannot audit")

    with app:
        publish(app, "a1 b1 c1")
        eventually(lambda: sorted(states(database)) == [("FAILED", 1)] * 3 + [("RETRYING", 1)] * 3)

    retried = [record for record in caplog.records if "will retry" in record.message]
    dead = [record for record in caplog.records if "dead-lettered" in record.message]
    (brief,) = (record for record in retried if not record.exc_info)
    (full,) = (record for record in retried if record.exc_info and "cannot ship" in record.message)
    assert brief.message.endswith(f"(same traceback as event {full.args[0]})")
    assert [bool(record.exc_info) for record in dead] == [True] * 3
    stored = rows(database, "SELECT traceback FROM durable_delivery WHERE subscriber = 'ship'")
    assert ["in ship" in traceback for (traceback,) in stored] == [True] * 3
