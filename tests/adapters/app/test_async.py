"""``Application`` on an ``AsyncEngine``, with every async driver."""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import threading
import types

import anyio
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import AggregateNotFoundError, ConcurrencyError, OutboxStoreError
from pragmatic_ddd_app import AsyncUnitOfWork
from tests.adapters.app.shop import (
    ASYNC_DRIVERS,
    FAST_RETRIES,
    QUICK_RETRY,
    Order,
    Paid,
    Parcel,
    Shipped,
    an_app,
    column,
    database,
)
from tests.support.custom_broker import custom_broker
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

_SERVER_DRIVERS = ASYNC_DRIVERS[1:]


@pytest.fixture
def driver():
    return "sqlite+aiosqlite"


@pytest.fixture
def observer(driver, tmp_path):
    with database(driver, tmp_path) as engine:
        yield engine


@pytest.fixture
def engine(driver, observer):
    return create_async_engine(observer.url.set(drivername=driver))


async def place(app, *orders):
    async with app.unit_of_work() as work:
        for order in orders:
            work.add(order)
        await work.commit()


async def idle(app):
    assert await asyncio.to_thread(app.wait_until_idle)


@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_each_event_is_applied_once_and_in_order_on_the_loop(engine, observer):
    app, loops, failures, shipped = (
        an_app(engine),
        set(),
        [TimeoutError],
        [],
    )

    async def is_wanted(event):
        loops.add(asyncio.get_running_loop())
        return event.cents == 4

    @app.subscriber("packing", retry=QUICK_RETRY)
    async def pack(event: Paid | Shipped, session: AsyncSession):
        loops.add(asyncio.get_running_loop())
        session.add(Parcel(order_id=int(event.aggregate_id), cents=getattr(event, "cents", -1)))
        await session.flush()
        if failures:
            raise failures.pop()

    @app.subscriber("shipping", condition=is_wanted)
    async def ship(event: Paid, work: AsyncUnitOfWork):
        (await work.get(Order, int(event.aggregate_id))).ship()

    @app.subscriber("record")
    def record(event: Shipped):
        shipped.append(threading.current_thread() is threading.main_thread())

    async def pay(order_id):
        for cents in range(5):
            async with AsyncSession(engine) as session, session.begin():
                order = await session.get(Order, order_id) or Order(id=order_id)
                session.add(order.pay(cents))

    async def main():
        async with app.lifespan():
            await asyncio.gather(*map(pay, range(3)))
            await idle(app)
            async with engine.begin() as connection:
                await connection.exec_driver_sql(
                    "UPDATE outbox_message SET status = 'PENDING', sent_at = NULL, "
                    "claim_token = NULL, due_at = created_at"
                )
            await idle(app)
        return asyncio.get_running_loop()

    assert loops == {asyncio.run(main())}
    for order_id in range(3):
        applied = column(
            observer, f"SELECT cents FROM parcels WHERE order_id = {order_id} ORDER BY id"
        )
        assert applied == [0, 1, 2, 3, 4, -1]
    assert shipped == [False] * 3  # a plain function does not run on the loop


@types.coroutine
def cancelled_at(step, coroutine):
    """Run a coroutine, and cancel the task when it suspends for the given time."""
    resume, argument = coroutine.send, None
    for count in itertools.count():
        try:
            awaited = resume(argument)
        except StopIteration:
            return count <= step
        if count == step:
            asyncio.current_task().cancel()
        try:
            resume, argument = coroutine.send, (yield awaited)
        except asyncio.CancelledError as error:
            resume, argument = coroutine.throw, error
    return None


async def pay_in_a_session(app, order_id):
    async with AsyncSession(app.engine) as session, session.begin():
        (await session.get_one(Order, order_id)).pay(1)


async def pay_in_a_unit_of_work(app, order_id):
    async with app.unit_of_work() as work:
        (await work.get(Order, order_id)).pay(1)
        await work.commit()


def check_cancellations(engine, observer, settings, attempt):
    """Attempt a payment with one cancellation point after another, until it is not cancelled."""
    app, seen = an_app(engine, settings=settings), []
    app.subscriber("record", event_type=Paid)(lambda event: seen.append(int(event.aggregate_id)))

    async def main():
        async with app.lifespan():
            for step in itertools.count():
                await place(app, Order(id=step))
                with contextlib.suppress(asyncio.CancelledError):
                    if await asyncio.create_task(attempt(app, step)):
                        break
            await idle(app)
        return step

    steps = asyncio.run(main())

    paid = column(observer, "SELECT id FROM orders WHERE cents = 1 ORDER BY id")
    stored = column(observer, "SELECT aggregate_id FROM outbox_message")
    assert paid == sorted(map(int, stored)) == sorted(set(seen))
    assert steps in paid
    assert 0 not in paid
    return paid


@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_cancellation_at_any_await_commits_both_change_and_event_or_neither(engine, observer):
    async def attempt(app, step):
        return await cancelled_at(step, pay_in_a_session(app, step))

    settings = FAST_RETRIES | {"event.local.longest-call": "100ms", "outbox.grace": "2200ms"}
    check_cancellations(engine, observer, settings, attempt)


@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_a_cancelled_unit_of_work_is_atomic_and_its_events_are_not_delayed(engine, observer):
    on_call = contextvars.ContextVar("on_call", default=lambda: None)
    for name in ("before_cursor_execute", "commit", "reset"):
        sa.event.listen(engine.sync_engine, name, lambda *_: on_call.get()())
    connections = set()
    sa.event.listen(engine.sync_engine, "checkout", lambda _, entry, __: connections.add(entry))
    sa.event.listen(engine.sync_engine, "checkin", lambda _, entry: connections.discard(entry))

    async def attempt(app, step):
        task, calls = asyncio.current_task(), itertools.count()
        on_call.set(lambda: next(calls) == step and task.cancel())
        await pay_in_a_unit_of_work(app, step)
        return next(calls) <= step

    paid = check_cancellations(engine, observer, FAST_RETRIES | {"outbox.grace": "1h"}, attempt)

    assert len(paid) > 1  # some were cancelled after COMMIT had been sent
    assert not connections


def test_the_unit_of_work_raises_the_errors_of_the_sync_one(engine):
    app = an_app(engine, roles=[])

    async def main():
        async with app.lifespan():
            await place(app, order := Order(id=1))
            async with app.unit_of_work() as work:
                with pytest.raises(AggregateNotFoundError):
                    await work.get(Order, 2)
                (await work.get(Order, 1)).pay(1)
                await work.commit()
            with pytest.raises(ConcurrencyError):
                await place(app, order.pay(2))

    asyncio.run(main())


def test_the_relay_works_while_the_application_loop_is_blocked(engine):
    app, seen = an_app(engine), []
    app.subscriber("record", event_type=Paid)(seen.append)

    async def main():
        async with app.lifespan():
            await place(app, Order(id=1).pay(1))
            eventually(lambda: app.store.backlog().pending + app.store.backlog().processing == 0)
            eventually(lambda: seen)
            with pytest.raises(RuntimeError, match="to_thread"):
                app.wait_until_idle()

    asyncio.run(main())

    assert len(seen) == 1


def test_the_shutdown_lets_a_running_subscriber_finish_and_the_next_loop_starts_again(engine):
    app, finished = an_app(engine), []

    @app.subscriber("slow")
    async def slow(event: Paid, session: AsyncSession):
        started.set()
        await stopping.wait()
        finished.append((await session.get_one(Order, event.cents)).id)

    async def main(order_id):
        async with app.lifespan():
            await place(app, Order(id=order_id).pay(order_id))
            await asyncio.wait_for(started.wait(), 30)
            asyncio.get_running_loop().call_later(0.1, stopping.set)

    for order_id in (1, 2):
        started = asyncio.Event()
        stopping = asyncio.Event()
        asyncio.run(main(order_id))

    assert finished == [1, 2]


def test_a_cancelled_start_leaves_nothing_running(engine):
    app = an_app(engine)

    async def main():
        starting = asyncio.create_task(app.__aenter__())
        await asyncio.sleep(0)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting

    asyncio.run(main())

    assert not app.is_running


@pytest.mark.parametrize("driver", _SERVER_DRIVERS)
def test_the_relay_recovers_when_its_connection_goes_silent_with_rows_locked(
    driver, observer, caplog
):
    an_app(observer, roles=[])
    with Session(observer) as session, session.begin():
        session.add(Order(id=1).pay(1))
    without_tls = {"asyncpg": {"ssl": False}, "psycopg_async": {"sslmode": "disable"}}

    with TcpGate((observer.url.host, observer.url.port)) as gate:
        engine = create_async_engine(
            observer.url.set(drivername=driver, port=gate.port),
            connect_args=without_tls.get(driver.partition("+")[2], {}),
        )
        # Without a broker, PostgreSQL would copy the row in one statement, without a claim.
        settings = FAST_RETRIES | {"outbox.store-timeout": "2s"}
        app = an_app(engine, settings=settings, event_manager=custom_broker("shop"), roles="relay")
        # asyncpg prepares a statement first, so its rows are locked only at the next one.
        gate.drop_open_connections(at_request=b"gaps AS" if "asyncpg" in driver else b"AS expired")

        async def main():
            async with app.lifespan():
                sent = "SELECT id FROM outbox_message WHERE status = 'SENT'"
                await asyncio.to_thread(eventually, lambda: column(observer, sent))

        asyncio.run(main())

    assert "(outbox.store-timeout); reconnecting" in caplog.text


@pytest.mark.parametrize("driver", _SERVER_DRIVERS)
def test_an_unreachable_database_is_an_outbox_store_error(driver, observer):
    with TcpGate((observer.url.host, observer.url.port)) as gate, gate.shut():
        app = an_app(create_async_engine(observer.url.set(drivername=driver, port=gate.port)))

        with pytest.raises(OutboxStoreError):
            asyncio.run(app.__aenter__())
        with pytest.raises(OutboxStoreError):
            asyncio.run(place(app, Order(id=1)))


@pytest.fixture
def collected_garbage():
    """asyncio logs a close that timed out when it frees the task, perhaps in a later test."""
    yield
    gc.collect()


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize("driver", ASYNC_DRIVERS[1:2])
@pytest.mark.parametrize("then", ["publish", "shut down"])
def test_idle_connections_that_went_silent_block_neither_relay_nor_shutdown(driver, observer, then):
    with TcpGate((observer.url.host, observer.url.port)) as gate:
        engine = create_async_engine(observer.url.set(drivername=driver, port=gate.port))
        app, writer = an_app(engine, settings={"outbox.store-timeout": "2s"}), an_app(observer)

        def hold_two_connections(own):
            with own.connect(), own.connect():
                pass

        async def main():
            async with app.lifespan():
                await place(app, Order(id=1))
                await asyncio.to_thread(
                    app.store.internals.transactions.pool.run, hold_two_connections
                )
                gate.drop_open_connections()
                if then == "publish":
                    with writer.session() as session, session.begin():
                        session.add(Order(id=2).pay(1))
                    sent = "SELECT id FROM outbox_message WHERE status = 'SENT'"
                    await asyncio.to_thread(eventually, lambda: column(observer, sent))

        asyncio.run(main())

    assert not app.is_running


def test_the_lifespan_shuts_down_completely_in_a_cancelled_anyio_scope(engine):
    app, finished = an_app(engine), []
    started = asyncio.Event()

    @app.subscriber("slow")
    async def slow(event: Paid):
        started.set()
        await asyncio.sleep(0.2)
        finished.append(event.cents)

    async def main():
        with anyio.CancelScope() as scope:
            async with app.lifespan():
                await place(app, Order(id=1).pay(1))
                await asyncio.wait_for(started.wait(), 30)
                scope.cancel()
        assert (finished, app.is_running) == ([1], False)

    asyncio.run(main())


@pytest.mark.parametrize("driver", _SERVER_DRIVERS)
def test_a_start_makes_the_driver_log_no_warning(engine, caplog):
    """MySQL answers some statements with a note, which asyncmy logs."""
    app = an_app(engine)
    app.subscriber("mail", event_type=Paid)(lambda _event: None)

    async def main():
        async with app.lifespan():
            await idle(app)

    asyncio.run(main())

    assert caplog.messages == []
