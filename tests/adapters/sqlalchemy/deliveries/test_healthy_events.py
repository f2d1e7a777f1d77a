"""What is not an event's fault uses none of its attempts, and shows in the health check."""

import sqlite3
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.application.durable import handler_outages, isolation
from pragmatic_ddd.application.durable.late_calls import LateCalls
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    pass_time,
    publish,
    states,
)
from tests.support.durable.workflow import idle
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)


def invalid_because_of(cause):
    error = EventDeserializationError("durable.step", "label", "a codec failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ConnectionError(), ("RETRYING", 0)),
        pytest.param(
            invalid_because_of(ConnectionError()), ("RETRYING", 0), marks=pytest.mark.slow
        ),
        pytest.param(RuntimeError(), ("RETRYING", 1), marks=pytest.mark.slow),
        pytest.param(invalid_because_of(ValueError()), ("FAILED", 1), marks=pytest.mark.slow),
    ],
)
def test_the_retry_policy_applies_to_the_errors_of_a_serializer(new_engine, database, error, state):
    is_failing = threading.Event()

    class Decrypting(OrjsonEventSerializer):
        def deserialize(self, payload, **options):
            if is_failing.is_set():
                raise error
            return super().deserialize(payload, **options)

    app = an_app(new_engine(), serializer=Decrypting(EventTypeRegistry(Step, Echo)))
    retry = Retry(first_delay=HOUR, pause_on=[ConnectionError])
    app.subscriber("ship", event_type=Step, retry=retry)(lambda _: None)
    publish(app, "a1")
    is_failing.set()
    with app:
        idle(app)
    assert states(database) == [state]


def store_interrupted(app, database, *, takeovers, crashes=0):
    """Store an event for subscribers with a delay, as if crashes had interrupted it."""
    with app:
        publish(app, "a1")
        idle(app)
    change(database, TABLES.deliveries, takeovers=takeovers, is_started=crashes)
    pass_time(database)


@pytest.mark.slow
def test_no_start_is_recorded_before_an_interruption(app, database):
    @app.subscriber("ship", delay=HOUR, retry=ONCE)
    def ship(event: Step):
        assert not states(database, "is_started = 1")

    store_interrupted(app, database, takeovers=0)
    with app:
        idle(app)
    assert states(database) == [("DONE", 0)]


@pytest.mark.slow
def test_a_suspect_never_runs_beside_a_slow_one(app, database, monkeypatch):
    monkeypatch.setattr(isolation, "_TURN_WAIT_SECONDS", 0.01)
    resume = threading.Event()
    for name in ("export", "thumbnail"):
        app.subscriber(name, event_type=Step, delay=HOUR, retry=ONCE)(lambda _: resume.wait(30))
    store_interrupted(app, database, takeovers=2, crashes=1)
    with app:
        try:
            eventually(lambda: states(database, "is_started = 1") == [("RETRYING", 0)])
        finally:
            resume.set()
        eventually(lambda: states(database) == [("DONE", 0)] * 2)


@on_every_database
def test_a_shutdown_during_a_handler_is_not_a_crash(new_engine, database, monkeypatch):
    monkeypatch.setattr(LateCalls, "start", lambda _: None)  # as if the process had exited
    old = an_app(new_engine(), {"durable.shutdown-timeout": "0s"})
    started = threading.Event()
    resume = threading.Event()

    @old.subscriber("export", delay=HOUR)
    def export(event: Step, session: Session):
        if database.name != "sqlite":  # there, it would block every other write
            session.execute(sa.select(1))  # locks the delivery
        started.set()
        resume.wait(30)
        raise RuntimeError("the process has exited")

    store_interrupted(old, database, takeovers=5, crashes=3)
    with old:
        assert started.wait(30)
    resume.set()
    eventually(lambda: not old._lifecycle.runtime.durable.scheduler.running())
    pass_time(database)

    new = an_app(new_engine())
    new.subscriber("export", event_type=Step, retry=ONCE)(lambda _: None)
    with new:
        idle(new)
    assert states(database) == [("DONE", 0)]


def test_a_process_is_not_ready_while_only_its_handlers_cannot_connect(app, database, monkeypatch):
    monkeypatch.setattr(handler_outages, "_MIN_FAILING_SECONDS", 0.1)
    monkeypatch.setattr(handler_outages, "_OVERDUE_SECONDS", 3600)
    is_refusing = threading.Event()

    @sa.event.listens_for(app.engine, "engine_connect")
    def refuse_handlers(connection):
        if is_refusing.is_set() and threading.current_thread().name == "subscriber ship":
            connection.close()
            refusal = sqlite3.OperationalError("too many connections")
            raise sa.exc.OperationalError(None, None, refusal)  # as a failed connect does

    @app.subscriber("ship", retry=ONCE)
    def ship(event: Step, session: Session):
        session.add(Note(label=event.label))

    with app:
        is_refusing.set()
        publish(app, "a1")
        eventually(lambda: not app.health().components["subscribers"].is_ready)
        is_refusing.clear()
        eventually(lambda: app.health().components["subscribers"].is_ready)
    assert notes(database) == ["a1"]
