"""A statement of the handler commits its DONE mark, and the attempt then fails."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import OutboxStoreError, UnitOfWorkError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_app import RetryLater
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import revoked_token
from tests.adapters.app.handlers.test_allow_commit import ASYNC_DRIVERS, last_error
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Note,
    Step,
    an_app,
    change,
    notes,
    on_every_database,
    on_servers,
    pass_time,
    publish,
    record,
    rows,
    states,
)
from tests.support.durable.store_steps import claim, drain, events, request_for
from tests.support.waiting import eventually

DONE = ("DONE", 0)
DEAD = ("FAILED", 1)
WAITING = ("PENDING", 0)

# CI has the database on which early commits are common, and the store's SQL on all three.
mainly_on_mariadb = pytest.mark.parametrize(
    "database",
    [
        pytest.param("sqlite", marks=pytest.mark.slow),
        pytest.param("postgresql", marks=[pytest.mark.slow, pytest.mark.service("postgresql")]),
        EVERY_DATABASE[2],
    ],
    indirect=True,
)


def commit_early(session):
    """Use the driver's cursor, on which the library cannot reject the statement."""
    with contextlib.closing(session.connection().connection.cursor()) as cursor:
        cursor.execute(committing_statement(session))


def committing_statement(session):
    return "TRUNCATE TABLE notes" if session.get_bind().dialect.name == "mysql" else "COMMIT"


def run(app, labels="a1"):
    with app:
        publish(app, labels)
        assert app.wait_until_idle(PATIENCE)


@on_every_database
def test_a_statement_that_would_commit_is_rejected(app, database):
    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        session.add(Note(label=event.label))
        session.flush()
        session.execute(sa.text(committing_statement(session)))

    with OutboxTester(app) as outbox:
        publish(app, "a1")
        with pytest.raises(UnitOfWorkError, match="was not run"):
            outbox.deliver()

        assert (states(database), notes(database)) == ([DEAD], [])


@mainly_on_mariadb
@pytest.mark.parametrize("options", [{}, {"allow_commit": True}])
def test_the_dead_letter_blocks_its_successors_and_can_be_replayed(app, database, options, caplog):
    calls = []

    @app.subscriber("notes", **options)
    def write(event: Step, session: orm.Session):
        calls.append(event.label)
        if len(calls) == 2:
            commit_early(session)
            raise RetryLater(HOUR)

    with app:
        publish(app, "a1 a2 a3")
        assert app.wait_until_idle(PATIENCE)
        assert states(database) == [DONE, DEAD, WAITING]
    dead = rows(database, "SELECT message_id FROM durable_delivery WHERE status = 'FAILED'")
    assert app.subscribers.named("notes").replay(dead[0]) == 1
    run(app, "a4")

    assert calls == ["a1", "a2", "a2", "a3", "a4"]
    assert "transaction early" in caplog.text
    assert "will retry" not in caplog.text
    eventually(lambda: app.engine.pool.checkedout() == 0)


@mainly_on_mariadb
@pytest.mark.parametrize("can_check", [True, False])
def test_a_whole_batch_is_restored_under_the_tester(app, database, monkeypatch, can_check):
    batches = []

    @app.subscriber("notes", batch_size=10)
    def write(batch: list[Step], session: orm.Session):
        batches.append(sorted(event.label for event in batch))
        if len(batches) == 1:
            commit_early(session)
            raise ValueError

    def fail_to_check(*_):
        raise OutboxStoreError("outage")

    if not can_check:
        monkeypatch.setattr(SqlAlchemyDeliveryStore, "is_any_done", fail_to_check)
    with OutboxTester(app) as outbox:
        publish(app, "a1 a2 b1")
        with pytest.raises(UnitOfWorkError if can_check else ValueError):
            outbox.deliver()
        assert states(database) == [DEAD] * 3
        assert "transaction early" in last_error(database)
        assert outbox.replay("notes") == 3
        outbox.deliver()

    assert batches == [["a1", "a2", "b1"]] * 2


@mainly_on_mariadb
def test_an_async_handler_whose_savepoint_is_gone(database):
    name = database.dialect.name
    app = an_app(create_async_engine(database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")))

    @app.subscriber("notes", allow_commit=True)
    async def write(_: Step, session: AsyncSession):
        await session.run_sync(commit_early)

    async def scenario():
        async with app.lifespan():
            async with app.session() as session, session.begin():
                record(app, session, "a1")
            await asyncio.to_thread(eventually, lambda: states(database) == [DEAD])

    asyncio.run(scenario())


@on_servers
def test_a_timeout_after_an_early_commit(app, database, time_out, wake):
    @app.subscriber("notes", timeout=HOUR)
    def write(_: Step, session: orm.Session):
        commit_early(session)
        time_out()
        wake.wait(60)

    run(app)

    assert states(database) == [DEAD]


@mainly_on_mariadb
def test_an_erased_event_does_not_come_back(app, database):
    @app.subscriber("notes")
    def write(_: Step, session: orm.Session):
        commit_early(session)
        app.history.erase("order", "a", by="test", reason="request", discard_unfinished=True)
        raise ValueError

    run(app)

    found = rows(database, "SELECT status, payload, last_error FROM durable_delivery")
    assert found == [("DONE", None, None)]


@mainly_on_mariadb
def test_a_commit_with_an_unknown_outcome_is_not_restored(new_engine, database):
    engine = new_engine()
    commit = engine.dialect.do_commit
    doomed = []

    def lose_response(connection):
        commit(connection)
        if connection in doomed:
            doomed.clear()
            raise ConnectionResetError

    engine.dialect.do_commit = lose_response
    app = an_app(engine)

    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        session.add(Note(label=event.label))
        doomed.append(session.connection().connection)

    run(app)

    assert (doomed, states(database), notes(database)) == ([], [DONE], ["a1"])


def test_a_failure_after_the_commit_in_a_test_transaction_is_not_restored(engine):
    @contextlib.contextmanager
    def fail_afterwards(_):
        yield
        raise ValueError

    app = an_app(engine, middleware=[fail_afterwards])

    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        session.add(Note(label=event.label))

    with engine.connect() as connection, OutboxTester(app) as outbox:
        connection.begin()
        outbox.join(connection)
        publish(app, "a1")
        outbox.deliver(raise_errors=False)
        assert connection.scalar(sa.select(TABLES.deliveries.c.status)) == "DONE"


@mainly_on_mariadb
def test_the_late_commit_of_an_earlier_attempt_is_not_restored(app, database):
    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        change(database, TABLES.deliveries, status="DONE", seq=None)
        session.add(Note(label=event.label))

    run(app)

    assert states(database) == [DONE]


def fail_with_open_marks(store, queue):
    queue.result = DeliveryResult(status=DeliveryStatus.RETRYING, open_marks=queue.deliveries)
    assert not store.release([queue])


@on_every_database
@pytest.mark.parametrize("is_claimed_on_insert", [True, False])
def test_short_statements_keep_content_and_position(warm_store, database, is_claimed_on_insert):
    first = events("a1", payload='{"name": "Zoë 🙂"}'.encode(), headers={"tenant": "é"})
    requests = [request_for()] if is_claimed_on_insert else []
    (queue,) = warm_store.store_and_claim(first, requests).queues or claim(warm_store)
    content = "SELECT seq, payload, headers FROM durable_delivery WHERE message_id = 'a1'"
    before = rows(database, content)
    warm_store.complete(queue.deliveries)
    assert not warm_store.store_and_claim(events("a2"), requests).queues

    fail_with_open_marks(warm_store, queue)

    assert rows(database, content) == before
    assert drain(warm_store) == ""
    assert states(database, "aggregate_id = 'a'") == [DEAD, WAITING]


@mainly_on_mariadb
@pytest.mark.parametrize("case", ["other success", "lost queue", "skipped", "being skipped"])
def test_what_others_have_finished_is_not_restored(warm_store, database, case):
    warm_store.store(events("a1"))
    (queue,) = claim(warm_store)
    if case == "other success":
        pass_time(database)
        assert drain(warm_store) == "a1"
        assert not warm_store.is_any_done(queue.deliveries)
    elif case == "lost queue":
        warm_store.complete(queue.deliveries)
        warm_store.store(events("a2"))
        pass_time(database)
        assert any(claim(warm_store) for _ in range(4))
    elif case == "skipped":
        change(database, TABLES.deliveries, status="SKIPPED", seq=None)
    else:
        change(database, TABLES.queues, claim_token=revoked_token(queue.claim_token, 0))
        warm_store.complete(queue.deliveries)
    before = states(database)

    fail_with_open_marks(warm_store, queue)

    assert states(database) == before


def test_a_successful_attempt_is_not_checked(app, database, monkeypatch):
    checks = []
    monkeypatch.setattr(SqlAlchemyDeliveryStore, "is_any_done", checks.append)

    @app.subscriber("notes")
    def write(event: Step, session: orm.Session):
        session.add(Note(label=event.label))

    run(app)

    assert (states(database), checks) == ([DONE], [])
