"""The ``outbox_tester`` fixture with subscribers."""

import asyncio
import contextlib
import datetime as dt
import time

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import (
    HandlerTimeoutError,
    OutboxStoreError,
    SubscriptionError,
    UnitOfWorkError,
)
from pragmatic_ddd_app import Application, MessageContext, Retry, RetryLater
from pragmatic_ddd_pytest import assert_events
from pragmatic_ddd_sqlalchemy import durable_tables
from tests.adapters.pytest_plugin.shop import (
    EVENTS,
    PARCELS,
    Order,
    OrderPaid,
    Parcel,
    ParcelPacked,
    a_packed_parcel,
    a_paid_order,
    packed,
    paid,
)
from tests.support.databases import EVERY_DATABASE, own_database

SECOND, INSTANT = dt.timedelta(seconds=1), dt.timedelta(microseconds=1)

_MEMORY = {"poolclass": sa.StaticPool, "connect_args": {"check_same_thread": False}}
_ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg"}
_METADATA = sa.MetaData()  # the other tests must not get the durable tables
for _model in (Order, Parcel):
    _model.__table__.to_metadata(_METADATA)

everywhere = pytest.mark.parametrize("database", ["memory", *EVERY_DATABASE])
with_and_without_rollback = pytest.mark.parametrize("rolls_back", [False, True])


class Mailer(list): ...


@pytest.fixture
def database():
    return "memory"


@pytest.fixture
def rolls_back():
    return False


@pytest.fixture
def app(database, tmp_path):
    with contextlib.ExitStack() as stack:
        if database == "memory":
            engine = sa.create_engine("sqlite://", **_MEMORY)
        else:
            engine = sa.create_engine(stack.enter_context(own_database(database, tmp_path)))
        stack.callback(engine.dispose)
        app = an_app(engine)
        _METADATA.create_all(engine)
        yield app


@pytest.fixture
def outbox(app, rolls_back, outbox_tester):
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(app.engine.connect()) if rolls_back else None
        if rolls_back:
            connection.begin()
        yield stack.enter_context(contextlib.closing(outbox_tester(app, connection=connection)))
    with app.engine.connect() as connection:
        assert durable_rows(connection) == []


def an_app(engine, **options):
    return Application.service("shop", engine, metadata=_METADATA, events=EVENTS, **options)


def durable_rows(connection):
    return [
        row for table in durable_tables(_METADATA) for row in connection.execute(table.select())
    ]


def buy(app, *order_ids):
    with app.session() as session, session.begin():
        session.add_all(map(a_paid_order, order_ids))


def parcels(app):
    with app.session() as session:
        return list(session.scalars(PARCELS))


@everywhere
@with_and_without_rollback
def test_a_failure_is_raised_rolled_back_and_retried_after_its_backoff(app, outbox):
    mailed = []
    app.subscriber("mail", event_type=OrderPaid, depends_on=["packing"])(mailed.append)

    @app.subscriber("packing")
    def pack(event: OrderPaid, session: Session, context: MessageContext):
        with session.begin_nested():
            session.add(a_packed_parcel(event))
        if (event.aggregate_id, context.attempt) == ("o-1", 1):
            raise KeyError("no shelf")

    buy(app, "o-1", "o-2")
    with pytest.raises(KeyError, match="OrderPaid of 'o-1': subscriber 'packing'") as raised:
        outbox.deliver()
    outbox.deliver(duplicates=True)
    outbox.advance(SECOND - INSTANT)
    assert (parcels(app), outbox.pending()) == (["o-2"], [])

    assert_events(outbox.advance(INSTANT), [packed("o-1")])

    assert_events(mailed, [paid("o-2"), paid("o-1")])
    (retry,) = outbox.retries
    assert (retry.subscriber, retry.error, retry.retry_in) == ("packing", raised.value, SECOND)
    assert raised.traceback[-1].name == "pack"


def test_a_dead_letter_blocks_only_its_subscriber_and_aggregate(app, outbox):
    calls, audited = [], []
    app.subscriber("audit", event_type=ParcelPacked)(audited.append)

    @app.subscriber("mail", retry=Retry(attempts=4, max_delay=3 * SECOND, give_up_on=[KeyError]))
    def mail(event: OrderPaid | ParcelPacked):
        if isinstance(event, OrderPaid):
            raise KeyError if event.aggregate_id == "o-2" else TimeoutError
        calls.append(event)

    outbox.deliver(paid("o-1"), paid("o-2"), raise_errors=False)
    outbox.deliver(packed("o-1"), packed("o-2"), packed("o-3"), headers={"tenant": "acme"})
    with pytest.raises(TimeoutError, match="attempt 2"):
        outbox.advance(dt.timedelta(days=1))
    outbox.advance(dt.timedelta(days=1), raise_errors=False)

    assert [retry.retry_in / SECOND for retry in outbox.retries] == [1, 2, 3]
    dead = [(letter.event.aggregate_id, letter.attempt) for letter in outbox.dead_letters]
    assert dead == [("o-2", 1), ("o-1", 4)]
    assert_events(calls, [packed("o-3")])
    assert len(audited) == 3


def test_a_batch_is_filtered_and_split_around_a_failing_event(app, outbox):
    batches = []

    @app.subscriber("search", batch_size=4, condition=lambda event: event.aggregate_id != "b")
    def index(events: list[OrderPaid | ParcelPacked]):
        batches.append("".join(event.aggregate_id for event in events))
        if "d" in batches[-1]:
            raise KeyError(batches[-1])

    with pytest.raises(KeyError, match=r"^'d'"):
        outbox.deliver(*map(paid, "abcde"), packed("f"))

    assert batches == ["acd", "a", "cd", "c", "d", "ef"]


def test_an_error_that_only_a_whole_batch_causes_is_raised(app, outbox):
    @app.subscriber("search", batch_size=10)
    def index(events: list[OrderPaid]):
        (_,) = events

    buy(app, "o-1", "o-2")

    with pytest.raises(ValueError, match="too many values"):
        outbox.deliver()


def test_a_paused_subscriber_probes_with_one_event_and_uses_no_attempts(app, outbox):
    calls, is_down = [], True

    @app.subscriber("carrier", retry=Retry(attempts=1, pause_on=[ConnectionError]))
    def ship(event: OrderPaid):
        calls.append(event.aggregate_id)
        if is_down:
            raise ConnectionError

    outbox.deliver(*map(paid, "abc"), raise_errors=False)
    outbox.advance(SECOND, raise_errors=False)
    assert calls == ["a", "b"]
    is_down = False
    outbox.advance(SECOND)

    assert (calls[2:], outbox.dead_letters) == (["c", "a", "b"], [])


def test_a_delay_and_retry_later_wait_for_advance_even_in_an_outage(app, outbox):
    month, mailer, audited = dt.timedelta(days=30), Mailer(), []
    app.subscriber("audit", event_type=OrderPaid, depends_on=["survey"])(audited.append)

    @app.subscriber("survey", delay=month, retry=Retry(attempts=1))
    def ask(_: OrderPaid, mailer: Mailer, context: MessageContext):
        mailer.append(context.headers["tenant"])
        if len(mailer) == 1:
            raise RetryLater(SECOND)

    outbox.override(Mailer, mailer)
    outbox.deliver(paid(), headers={"tenant": "acme"})
    outbox.advance(month - INSTANT)
    assert mailer == audited == []
    with outbox.outage():
        buy(app, "o-2")
        outbox.advance(INSTANT + SECOND)

    assert (mailer, len(audited)) == (["acme", "acme"], 1)
    assert_events(outbox.pending(), [paid("o-2")])


def test_real_time_changes_nothing(app, outbox, monkeypatch):
    calls, monotonic = [], time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 3600 * len(calls))
    app.subscriber("late", event_type=OrderPaid, delay=SECOND / 1000)(calls.append)
    app.subscriber("a", event_type=OrderPaid)(lambda _: calls.append("a") or time.sleep(0.002))
    app.subscriber("b", event_type=OrderPaid)(lambda _: calls.append("b"))

    outbox.deliver(paid(), paid())

    assert calls == ["a", "a", "b", "b"]


@with_and_without_rollback
@pytest.mark.parametrize("caught", [(), (UnitOfWorkError,)])
def test_a_handlers_commit_is_rejected(app, outbox, caught):
    @app.subscriber("packing")
    def pack(event: OrderPaid, session: Session):
        session.add(a_packed_parcel(event))
        with contextlib.suppress(*caught):
            session.commit()

    with pytest.raises(UnitOfWorkError, match="commit"):
        outbox.deliver(paid())

    assert parcels(app) == []


@everywhere
@with_and_without_rollback
def test_an_async_application_retries_on_the_tests_loop(app, database, rolls_back, outbox_tester):
    backend = app.engine.url.get_backend_name()
    url = app.engine.url.set(drivername=f"{backend}+{_ASYNC_DRIVERS.get(backend, 'asyncmy')}")
    engine = create_async_engine(url, **_MEMORY if database == "memory" else {})
    app = an_app(engine, middleware=[contextlib.nullcontext] * rolls_back)
    outbox = outbox_tester(app)

    mistakes = ["commit"]

    async def is_wanted(event):
        return event.aggregate_id == "o-1"

    @app.subscriber("packing", condition=is_wanted)
    async def pack(event: OrderPaid, session: AsyncSession, context: MessageContext):
        session.add(a_packed_parcel(event))
        if context.attempt == 1:
            raise ConnectionError
        if mistakes:
            mistakes.clear()
            await session.commit()

    async def run(function):
        async with engine.begin() as connection:
            return await connection.run_sync(function)

    async def scenario():
        async with contextlib.AsyncExitStack() as stack:
            if rolls_back:
                connection = await stack.enter_async_context(engine.connect())
                await connection.begin()
                outbox.join(connection)
            with pytest.raises(ConnectionError):
                await outbox.deliver_async(paid("o-1"), paid("o-2"))
            with pytest.raises(RuntimeError, match=r"await outbox.advance_async\(\)"):
                outbox.advance(SECOND)
            with pytest.raises(UnitOfWorkError, match="must not commit"):
                await outbox.advance_async(SECOND)
            assert await outbox.replay_async("packing") == 1
            assert_events(await outbox.advance_async(SECOND, raise_errors=False), [packed()])

    with asyncio.Runner() as runner:
        try:
            runner.run(run(_METADATA.create_all))
            runner.run(scenario())
            outbox.close()
            assert runner.run(run(durable_rows)) == []
        finally:
            runner.run(engine.dispose())


def test_a_sync_test_runs_async_handlers(app, outbox):
    mailed = []

    @app.subscriber("packing")
    def pack(event: OrderPaid, session: Session):
        session.add(a_packed_parcel(event))

    @app.subscriber("mail")
    async def mail(event: ParcelPacked):
        mailed.append(event)

    with app:
        buy(app, "o-1")
        assert app.wait_until_idle()

    assert_events(mailed, [packed()])


def test_endless_retries_and_invalid_arguments_are_reported(app, outbox, monkeypatch):
    @app.subscriber("poll")
    def poll(_: OrderPaid):
        raise RetryLater(SECOND)

    monkeypatch.setattr("pragmatic_ddd_pytest.durable._MAX_STEPS", 5)
    outbox.deliver(paid())

    with pytest.raises(RuntimeError, match="advance by less"):
        outbox.advance(dt.timedelta(days=1))
    with pytest.raises(TypeError, match="timedelta"):
        outbox.advance(5)
    with pytest.raises(ValueError, match="duration must be from 0"):
        outbox.advance(-SECOND)
    app.subscriber("late", event_type=OrderPaid, depends_on=["missing"])(lambda _: None)
    with pytest.raises(SubscriptionError, match="missing"):
        app.start()


def test_missing_tables_are_named(app, outbox_tester):
    _METADATA.drop_all(app.engine, durable_tables(_METADATA))
    app.subscriber("mail", event_type=OrderPaid)(lambda _: None)

    with pytest.raises(OutboxStoreError, match="durable_ddl"):
        outbox_tester(app).deliver(paid())


@with_and_without_rollback
def test_a_dead_letter_can_be_replayed(app, outbox):
    shelves = {}

    @app.subscriber("packing", retry=Retry(attempts=1))
    def pack(event: OrderPaid):
        del shelves[event.aggregate_id]

    outbox.deliver(paid("a"), raise_errors=False)
    shelves["a"] = 1

    assert outbox.replay("packing") == 1
    outbox.deliver()

    assert (shelves, outbox.dead_letters, outbox.replay("packing")) == ({}, [], 0)
    with pytest.raises(SubscriptionError, match="it has packing"):
        outbox.replay("pack")


@pytest.mark.parametrize("error", [ConnectionError, lambda: RetryLater(SECOND)])
def test_advance_stops_early_at_failures_that_use_no_attempts(app, outbox, error, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd_pytest.durable._MAX_UNCOUNTED", 5)

    @app.subscriber("carrier", retry=Retry(pause_on=[ConnectionError]))
    def ship(_: OrderPaid):
        raise error()

    buy(app, "o-1")

    with pytest.raises(RuntimeError, match="'carrier' raised RetryLater or a pause_on error"):
        outbox.advance(dt.timedelta(days=7), raise_errors=False)


def test_a_simulated_timeout_is_retried_if_the_application_sets_one(app, outbox_tester):
    app = an_app(app.engine, settings={"durable.handler-timeout": "2min"})
    outbox = outbox_tester(app)

    @app.subscriber("pdf")
    def render(_: OrderPaid):
        raise HandlerTimeoutError("too slow")

    outbox.deliver(paid(), raise_errors=False)

    assert (len(outbox.retries), outbox.dead_letters) == (1, [])


def test_the_default_retries_end_within_29_hours(app, outbox):
    @app.subscriber("mail")
    def send(_: OrderPaid):
        raise ConnectionError

    outbox.deliver(paid(), raise_errors=False)
    outbox.advance(dt.timedelta(hours=24), raise_errors=False)
    assert not outbox.dead_letters

    outbox.advance(dt.timedelta(hours=5), raise_errors=False)
    assert [failure.attempt for failure in outbox.dead_letters] == [40]
