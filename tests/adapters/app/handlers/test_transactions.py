"""A handler's session: exactly once, at any isolation level, within the pool."""

import contextlib
import contextvars
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import MessageContext, Retry
from tests.support.durable.service import (
    MILLISECOND,
    PATIENCE,
    TABLES,
    Echo,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    on_postgresql,
    on_servers,
    publish,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually


@on_every_database
@pytest.mark.parametrize("kind", [Session, IUnitOfWork])
def test_writes_and_raised_events_commit_exactly_once(app, database, kind):
    echoes = []

    @app.subscriber("ship", retry=Retry(first_delay=MILLISECOND))
    def ship(event: Step, work: kind, context: MessageContext):
        session = getattr(work, "session", work)
        record(app, session, event.label, Echo)
        session.add(Note(label=event.event_id))
        session.flush()
        assert context.attempt == 2

    @app.subscriber("echo")
    def echo(event: Echo, context: MessageContext):
        echoes.append(context.causation_id)

    event = Step(aggregate_id="a", label="a1")
    with app:
        for _ in range(2):
            app.event_manager.publish(event)
            eventually(lambda: echoes)
        assert app.wait_until_idle(PATIENCE)
    assert notes(database) == echoes == [event.event_id]


@pytest.mark.parametrize("end", ["commit", "rollback", "close", "invalidate", "begin"])
def test_a_handler_cannot_end_its_transaction(app, database, end):
    @app.subscriber("ship", retry=Retry(attempts=1))
    def ship(event: Step, session: Session):
        session.add(Note(label=event.label))
        getattr(session, end)()

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    assert (notes(database), states(database)) == ([], [("FAILED", 1)])


@on_every_database
def test_a_savepoint_rollback_does_not_undo_the_mark(app, database):
    @app.subscriber("ship")
    def ship(event: Step, session: Session):
        with contextlib.suppress(KeyError), session.begin_nested():
            session.execute(sa.insert(Note).values(label="undone"))
            raise KeyError
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    assert (notes(database), states(database)) == (["a1"], [("DONE", 0)])


def test_a_stale_owner_commits_nothing_even_if_it_catches_the_error(app, database):
    calls = []

    @app.subscriber("ship")
    def ship(event: Step, session: Session):
        calls.append(event)
        change(database, TABLES.deliveries, takeovers=1)
        for _ in range(2):
            with contextlib.suppress(Exception):
                session.execute(sa.insert(Note).values(label=str(len(calls))))

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)])
    assert notes(database) == ["2", "2"]


@on_servers
@pytest.mark.parametrize(
    "level",
    [
        "REPEATABLE READ",
        pytest.param("READ COMMITTED", marks=pytest.mark.slow),
        pytest.param("SERIALIZABLE", marks=pytest.mark.slow),
    ],
)
def test_the_lease_is_renewed_during_a_long_handler(database, new_engine, level):
    app = an_app(new_engine(isolation_level=level), {"durable.lease": "1s"})

    @app.subscriber("ship")
    def ship(event: Step, session: Session):
        session.scalars(sa.select(Note)).all()
        first = rows(database, "SELECT due_at FROM durable_queue")
        eventually(lambda: rows(database, "SELECT due_at FROM durable_queue") > first)
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    assert (notes(database), states(database)) == (["a1"], [("DONE", 0)])


@on_servers
def test_a_serialization_failure_uses_no_attempt(database, new_engine):
    app, both, calls = an_app(new_engine(isolation_level="SERIALIZABLE")), threading.Barrier(2), []

    @app.subscriber("count", concurrency=2, retry=Retry(attempts=1))
    def count(event: Step, session: Session):
        number = len(session.scalars(sa.select(Note)).all())
        calls.append(event)
        if len(calls) <= 2:
            both.wait(30)
        session.add(Note(label=str(number)))

    with app:
        publish(app, "a1 b1")
        eventually(lambda: states(database) == [("DONE", 0)] * 2)
    assert notes(database) == ["0", "1"]


@on_postgresql
def test_a_small_pool_gets_a_warning_and_causes_no_timeout(database, new_engine, caplog):
    app = an_app(new_engine(pool_size=2, max_overflow=0, pool_timeout=0.001))
    together = threading.Barrier(6)

    @app.subscriber("ship", concurrency=6)
    def ship(event: Step, session: Session):
        together.wait(30)  # none of them has a connection yet
        session.execute(sa.text("SELECT pg_sleep(0.01)"))

    publish(app, "a1 b1 c1 d1 e1 f1")
    with app:
        eventually(lambda: states(database) == [("DONE", 0)] * 6)
    assert states(database, "failures > 0") == []
    assert "raise pool_size + max_overflow to 9, or lower the concurrency" in caplog.text


def test_a_batch_never_mixes_tenants(new_engine):
    tenant, batches = contextvars.ContextVar("tenant"), []

    @contextlib.contextmanager
    def scope(context):
        assert tenant.get(None) is None
        tenant.set(context.headers["tenant"])
        yield

    app = an_app(new_engine(), middleware=[scope], headers=lambda: {"tenant": tenant.get()})

    @app.subscriber("index", batch_size=10)
    def index(events: list[Step]):
        batches.append((tenant.get(), [event.label for event in events]))

    for name, labels in [("x", "a1"), ("y", "b1 b2"), ("x", "c1")]:
        tenant.set(name)
        publish(app, labels)
    with app:
        assert app.wait_until_idle(PATIENCE)
    assert sorted(batches) == [("x", ["a1", "c1"]), ("y", ["b1", "b2"])]
