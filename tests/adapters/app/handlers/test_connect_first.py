"""After a failure to connect, a handler is called only once it has a connection."""

import asyncio
import threading

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.durable import failure_policy
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app import AsyncUnitOfWork, Retry, SessionScope
from pragmatic_ddd_sqlalchemy.handler_transaction import outages
from tests.adapters.app.handlers.test_handler_timeouts import has_abandoned_handler
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_postgresql,
    publish,
    record,
    states,
)
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)


class TokenError(Exception):
    pass


@attrs.define(eq=False)
class Refusals:
    """Fails the next connects of handlers, and lets the library's own succeed."""

    remaining: int

    def __call__(self, *_):
        if current_call.get() is not None and self.remaining:
            self.remaining -= 1
            raise TokenError


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(failure_policy, "WAIT_BACKOFF", Backoff(base=MILLISECOND, cap=MILLISECOND))


@on_postgresql
@pytest.mark.parametrize("shape", ["session", "unit of work", "batch", "command", "scoped session"])
def test_a_side_effect_is_repeated_once(new_engine, database, shape):
    engine = new_engine(poolclass=sa.NullPool)
    refusals = Refusals(4)
    sa.event.listen(engine, "do_connect", refusals)
    scoped = orm.scoped_session(orm.sessionmaker(engine))
    with_scope = {"sessions": scoped, "middleware": [SessionScope(scoped)]}
    app = an_app(engine, **(with_scope if shape == "scoped session" else {}))
    mails = []

    def add_note(label: str, session: orm.Session):
        session.add(Note(label=label))

    def with_session(event: Step, session: orm.Session):
        mails.append(event.label)
        if shape == "command":
            app.execute(add_note, event.label)
        else:
            add_note(event.label, scoped if shape == "scoped session" else session)

    def with_unit(event: Step, unit: IUnitOfWork):
        with_session(event, unit.session)

    def with_batch(events: list[Step], session: orm.Session):
        with_session(events[0], session)

    handler = {"unit of work": with_unit, "batch": with_batch}.get(shape, with_session)
    app.subscriber("mail", retry=ONCE, batch_size=5 if shape == "batch" else None)(handler)
    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)], lambda: states(database))

    assert (refusals.remaining, mails, notes(database)) == (0, ["a1", "a1"], ["a1"])


@on_postgresql
@pytest.mark.parametrize("shape", ["session", "unit of work"])
def test_a_side_effect_of_an_async_handler_is_repeated_once(database, shape):
    url = database.url.set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, poolclass=sa.NullPool)
    refusals = Refusals(4)
    sa.event.listen(engine.sync_engine, "do_connect", refusals)
    app = an_app(engine)
    mails = []

    async def with_session(event: Step, session: AsyncSession):
        mails.append(event.label)
        session.add(Note(label=event.label))

    async def with_unit(event: Step, unit: AsyncUnitOfWork):
        await with_session(event, unit.session)

    app.subscriber("mail", retry=ONCE)(with_session if shape == "session" else with_unit)

    async def run():
        async with app:
            async with app.session() as session, session.begin():
                record(app, session.sync_session, "a1")
            await asyncio.to_thread(eventually, lambda: states(database) == [("DONE", 0)])

    asyncio.run(run())

    assert (refusals.remaining, mails, notes(database)) == (0, ["a1", "a1"], ["a1"])


@on_postgresql
def test_a_hung_handler_frees_its_reserved_connection(
    new_engine, database, time_out, wake, monkeypatch
):
    monkeypatch.setattr(outages.FailedConnects, "note_writable", lambda *_: None)
    engine = new_engine(pool_size=2, max_overflow=0)
    refusals = Refusals(1)
    sa.event.listen(engine, "do_connect", refusals)
    app = an_app(engine)

    @app.subscriber("pdf", timeout=HOUR, retry=ONCE)
    def render(event: Step, session: orm.Session):
        if refusals.remaining:
            engine.dispose()
        elif event.label == "a1":
            time_out()
            wake.wait(PATIENCE.total_seconds())
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("FAILED", 1)])
        assert engine.pool.checkedout() == 0
        publish(app, "b1")
        eventually(lambda: notes(database) == ["b1"])
        wake.set()
        eventually(lambda: not has_abandoned_handler(app))


@on_postgresql
def test_connecting_first_does_not_count_toward_the_timeout(new_engine, database):
    engine = new_engine(poolclass=sa.NullPool)
    sa.event.listen(engine, "do_connect", Refusals(1))
    app = an_app(engine)
    is_stopped = []

    @sa.event.listens_for(engine, "checkout")
    def read_clock(*_):
        if (call := current_call.get()) is not None:
            is_stopped.append(call.clock.remaining_seconds() == call.clock.remaining_seconds())

    @app.subscriber("pdf", timeout=HOUR)
    def render(event: Step, session: orm.Session):
        session.add(Note(label=event.label))

    with app:
        publish(app, "a1")
        eventually(lambda: states(database) == [("DONE", 0)])

    assert is_stopped == [True, True]


@on_postgresql
def test_a_subscriber_returns_to_its_concurrency_with_a_small_pool(new_engine, database):
    engine = new_engine(pool_size=3, max_overflow=0)
    refusals = Refusals(0)
    sa.event.listen(engine, "do_connect", refusals)
    app = an_app(engine)
    all_running = threading.Barrier(8, timeout=PATIENCE.total_seconds())
    has_failed = threading.Event()

    @app.subscriber("webhooks", concurrency=8, retry=ONCE)
    def call_partner(event: Step, session: orm.Session):
        if event.label != "a1":
            all_running.wait()
        elif not has_failed.is_set():
            has_failed.set()
            refusals.remaining = 1
            engine.dispose()
        session.add(Note(label=event.label))

    with app:
        publish(an_app(database), "a1")
        eventually(lambda: notes(database) == ["a1"])
        publish(an_app(database), "b1 c1 d1 e1 f1 g1 h1 i1")
        eventually(lambda: states(database) == [("DONE", 0)] * 9, lambda: states(database))

    assert refusals.remaining == 0
