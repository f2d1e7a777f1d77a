"""The ``outbox_tester`` fixture, on every database, with and without a rollback."""

import contextlib
import datetime as dt
import socket
import threading
import traceback
import warnings

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.errors import SubscriptionError, UnitOfWorkError
from pragmatic_ddd_app import Application
from pragmatic_ddd_pytest import assert_events
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox
from tests.adapters.pytest_plugin.shop import (
    EVENTS,
    PARCELS,
    Base,
    Order,
    OrderPaid,
    ParcelPacked,
    a_packed_parcel,
    a_paid_order,
    packed,
    paid,
)
from tests.support.databases import EVERY_DATABASE, own_database

with warnings.catch_warnings(action="ignore"):  # newer versions of Starlette prefer httpx2
    from fastapi.testclient import TestClient

_SECOND = dt.timedelta(seconds=1)
_MEMORY = {"poolclass": sa.StaticPool, "connect_args": {"check_same_thread": False}}
_ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "asyncmy"}

on_sqlite = pytest.mark.parametrize("url", ["memory", "sqlite"], indirect=True)
in_a_file = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
in_memory = pytest.mark.parametrize("url", ["memory"], indirect=True)
with_and_without_rollback = pytest.mark.parametrize("rolls_back", [False, True])


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    """Create each database once, and empty it for each test."""
    urls = {}
    with contextlib.ExitStack() as stack:

        def empty(name):
            if name not in urls:
                urls[name] = stack.enter_context(own_database(name, tmp_path_factory.mktemp("db")))
            engine = sa.create_engine(urls[name], poolclass=sa.NullPool)
            an_app(engine)
            with engine.begin() as connection:
                Base.metadata.create_all(connection)
                for table in Base.metadata.sorted_tables:
                    connection.execute(table.delete())
            return sa.make_url(urls[name])

        yield empty


@pytest.fixture(params=["memory", *EVERY_DATABASE])
def url(request, databases):
    return None if request.param == "memory" else databases(request.param)


@pytest.fixture
def prepare_sqlite():
    return False


@pytest.fixture
def app(url, prepare_sqlite):
    engine = sa.create_engine(url) if url else sa.create_engine("sqlite://", **_MEMORY)
    app = an_app(engine, prepare_sqlite=prepare_sqlite)
    if url is None:
        Base.metadata.create_all(engine)
    yield app
    app.store.close()
    engine.dispose()


@pytest.fixture
def rolls_back():
    return False


@pytest.fixture
def outbox(app, rolls_back, outbox_tester):
    if not rolls_back:
        yield outbox_tester(app)
        return
    with app.engine.connect() as connection:
        transaction = connection.begin()
        yield outbox_tester(app, connection=connection)
        transaction.rollback()
        assert rows_in(connection) == 0


def an_app(engine, **options):
    return Application.service("shop", engine, metadata=Base.metadata, events=EVENTS, **options)


def an_async_app(url):
    if url is None:
        app = an_app(create_async_engine("sqlite+aiosqlite://", **_MEMORY))
    else:
        backend = url.get_backend_name()
        driver = f"{backend}+{_ASYNC_DRIVERS.get(backend, 'asyncmy')}"
        app = an_app(create_async_engine(url.set(drivername=driver)))

    async def is_first(event):
        return event.aggregate_id == "o-1"

    @app.subscriber("packing", condition=is_first)
    async def pack(event: OrderPaid, session: AsyncSession):
        session.add(a_packed_parcel(event))
        await session.flush()

    return app


async def create_tables(app):
    if app.store.has_single_connection:
        async with app.engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)


def rows_in(connection):
    return sum(
        len(connection.execute(table.select()).all()) for table in Base.metadata.sorted_tables
    )


def buy(app, order_id="o-1"):
    with app.unit_of_work() as work:
        work.add(a_paid_order(order_id))
        work.commit()


def parcels(app):
    with app.session() as session:
        return list(session.scalars(PARCELS))


def subscribe_packing(app):
    @app.subscriber("packing")
    def pack(event: OrderPaid, session: Session):
        session.add(a_packed_parcel(event))


@with_and_without_rollback
def test_events_and_their_consequences_are_delivered_in_order(app, outbox):
    subscribe_packing(app)
    seen = []
    app.subscriber("log", event_type=OrderPaid | ParcelPacked)(seen.append)
    buy(app, "o-1")
    with app.session() as session:
        session.add(a_paid_order("rolled back"))
        session.flush()
    buy(app, "o-2")
    assert_events(outbox.committed(), [paid("o-1"), paid("o-2")])
    assert seen == []

    delivered = outbox.deliver(duplicates=True)

    assert_events(delivered, [paid("o-1"), paid("o-2"), packed("o-1"), packed("o-2")])
    assert seen == delivered
    assert outbox.committed() == delivered
    assert parcels(app) == ["o-1", "o-2"]
    assert outbox.pending() == outbox.deliver() == []
    if not app.store.has_single_connection:
        assert app.store.backlog().pending == 0


@with_and_without_rollback
def test_a_failed_handler_is_rolled_back_and_retried_after_its_backoff(app, outbox):
    errors = [KeyError("no box")]

    @app.subscriber("packing")
    def pack(event: OrderPaid, session: Session):
        session.add(a_packed_parcel(event))
        session.flush()
        if errors:
            raise errors.pop()

    buy(app)

    with pytest.raises(KeyError, match="OrderPaid of 'o-1': subscriber 'packing' failed") as raised:
        outbox.deliver()

    assert traceback.extract_tb(raised.tb)[-1].name == "pack"
    assert parcels(app) == []
    assert outbox.deliver() == []
    assert_events(outbox.advance(_SECOND), [packed()])
    assert parcels(app) == ["o-1"]


@in_memory
def test_conditions_dependencies_delays_and_async_handlers_apply(app, outbox):
    calls = []

    def subscribe(name, **options):
        app.subscriber(name, event_type=OrderPaid, **options)(lambda _: calls.append(name))

    subscribe("last", depends_on=["delayed"])
    subscribe("delayed", delay=_SECOND, depends_on=["first"])
    subscribe("never", condition=lambda event: event.cents > 500)

    @app.subscriber("first")
    async def first(_: OrderPaid):
        calls.append("first")

    assert_events(outbox.deliver(paid()), [paid()])
    assert calls == ["first"]
    outbox.advance(_SECOND)
    assert calls == ["first", "delayed", "last"]


@in_memory
def test_an_outage_leaves_events_pending(app, outbox):
    subscribe_packing(app)
    with app:
        with outbox.outage():
            buy(app)
            assert outbox.deliver() == []
            assert not app.wait_until_idle()
            assert_events(outbox.pending(), [paid()])
            with pytest.raises(RuntimeError, match="during an outage"):
                outbox.deliver(paid("o-2"))

        assert app.wait_until_idle()

    assert parcels(app) == ["o-1"]


@pytest.mark.anyio
@pytest.mark.parametrize("scheme", ["redis", "amqp"])
async def test_starting_starts_no_thread_and_contacts_no_broker(outbox_tester, scheme, caplog):
    with socket.create_server(("127.0.0.1", 0)) as broker:
        broker.setblocking(False)
        engine = sa.create_engine("sqlite://", **_MEMORY)
        address = f"{scheme}://127.0.0.1:{broker.getsockname()[1]}"
        app = an_app(engine, broker=address, topic="shop", group="warehouse")
        subscribe_packing(app)
        threads = set(threading.enumerate())
        outbox = outbox_tester(app)
        Base.metadata.create_all(engine)

        async with app.lifespan():
            buy(app)
            assert app.is_running
            assert_events(outbox.deliver(), [paid(), packed()])

        assert not app.is_running
        assert set(threading.enumerate()) <= threads
        with pytest.raises(BlockingIOError):
            broker.accept()
    assert caplog.records == []
    engine.dispose()


def test_one_tests_events_do_not_reach_the_next(app, outbox_tester):
    subscribe_packing(app)
    first = outbox_tester(app)
    buy(app, "o-1")
    first.close()

    second = outbox_tester(app)
    buy(app, "o-2")

    assert_events(second.deliver(), [paid("o-2"), packed("o-2")])
    second.close()
    if not app.store.has_single_connection:
        with app:
            assert app.wait_until_idle()
    assert parcels(app) == ["o-2"]


@in_a_file
def test_the_tables_may_be_dropped_before_the_tester_is_closed(app, outbox, outbox_tester):
    buy(app)
    Base.metadata.drop_all(app.engine)

    outbox.close()

    assert outbox_tester(app).pending() == []  # raises if the first tester is still attached


@in_a_file
def test_the_application_is_restored_and_an_inbox_rejects_an_outer_transaction(app, outbox_tester):
    with app.engine.connect() as connection, connection.begin():
        outbox_tester(app, connection=connection).close()
        inbox = SqlAlchemyInbox(
            lambda: Session(connection, join_transaction_mode="create_savepoint")
        )
        app.subscriber("packing", event_type=OrderPaid)(once(inbox, "packing", print))

        assert app.session().bind is app.engine
        assert app.session().info == {}
        with pytest.raises(UnitOfWorkError, match="cannot join a transaction"):
            outbox_tester(app).deliver(paid())


@on_sqlite
@pytest.mark.parametrize("prepare_sqlite", [True])  # so that a read takes the write lock
def test_an_open_sqlite_transaction_is_reported_instead_of_awaited(app, outbox):
    subscribe_packing(app)
    with Session(app.engine) as session:
        session.add(a_paid_order())
        session.commit()
        session.get(Order, "o-1")

        with pytest.raises(RuntimeError, match="commit or close it first"):
            outbox.deliver()

    assert_events(outbox.deliver(), [paid(), packed()])


@in_memory
def test_a_cycle_of_events_is_reported(app, outbox):
    app.subscriber("again", event_type=OrderPaid)(lambda event: buy(app, event.event_id))
    buy(app)

    with pytest.raises(RuntimeError, match="check for a cycle"):
        outbox.deliver()


@in_a_file
def test_mistakes_are_reported_with_their_fix(app, outbox_tester):
    with pytest.raises(TypeError, match="expected an Application"):
        outbox_tester(FastAPI())
    outbox = outbox_tester(app)
    with pytest.raises(RuntimeError, match="already has a tester"):
        outbox_tester(app)
    with pytest.raises(TypeError, match="expected a Connection"):
        outbox.join(app.engine)
    with app.engine.connect() as connection, pytest.raises(ValueError, match=r"begin\(\) first"):
        outbox.join(connection)
    other = sa.create_engine("sqlite://", poolclass=sa.NullPool)
    with other.begin() as connection, pytest.raises(ValueError, match="another engine"):
        outbox.join(connection)
    with pytest.raises(TypeError, match="one per argument"):
        outbox.deliver([paid()])
    app.subscriber("late", event_type=OrderPaid, depends_on=["missing"])(lambda _: None)
    with pytest.raises(SubscriptionError, match="missing"):
        app.start()


@pytest.mark.anyio
@with_and_without_rollback
async def test_an_async_test_delivers_on_its_own_loop(url, rolls_back, outbox_tester):
    app = an_async_app(url)
    await create_tables(app)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(app.engine.dispose)
        connection = None
        if rolls_back:
            connection = await stack.enter_async_context(app.engine.connect())
            await connection.begin()
        outbox = outbox_tester(app, connection=connection)
        async with app.unit_of_work() as work:
            work.add(a_paid_order("o-1"))
            await work.commit()
        assert_events(await outbox.pending_async(), [paid()])
        with pytest.raises(RuntimeError, match=r"await outbox.committed_async\(\)"):
            outbox.committed()

        await outbox.deliver_async(paid("o-2"), duplicates=True)

        assert_events(await outbox.committed_async(), [paid(), packed()])
        async with app.session() as session:
            assert list(await session.scalars(PARCELS)) == ["o-1"]
        if rolls_back:
            await connection.rollback()
            assert await connection.run_sync(rows_in) == 0


@pytest.mark.anyio
@in_memory
async def test_an_async_handler_on_a_sync_engine_fails_with_its_traceback(app, outbox):
    @app.subscriber("mail")
    async def mail(_: OrderPaid):
        assert threading.current_thread() is threading.main_thread()
        raise KeyError("no address")

    buy(app)

    with pytest.raises(RuntimeError, match="deliver_async"):
        outbox.deliver()
    with pytest.raises(KeyError) as raised:
        await outbox.deliver_async()
    assert traceback.extract_tb(raised.tb)[-1].name == "mail"


@with_and_without_rollback
def test_a_sync_test_delivers_on_the_loop_of_the_test_client(url, rolls_back, outbox_tester):
    app = an_async_app(url)
    api = FastAPI(lifespan=app.lifespan)

    @api.post("/orders")
    async def create():
        async with app.unit_of_work() as work:
            work.add(a_paid_order())
            await work.commit()

    @api.get("/parcels")
    async def read():
        async with app.session() as session:
            return list(await session.scalars(PARCELS))

    outbox = outbox_tester(app)
    with TestClient(api) as client, contextlib.ExitStack() as stack:
        client.portal.call(create_tables, app)
        stack.callback(client.portal.call, app.engine.dispose)
        if rolls_back:
            connection = stack.enter_context(
                client.portal.wrap_async_context_manager(app.engine.connect())
            )
            client.portal.call(connection.begin().start)
            outbox.join(connection)
        client.post("/orders")
        assert client.get("/parcels").json() == []

        assert_events(outbox.deliver(duplicates=True), [paid(), packed()])

        assert client.get("/parcels").json() == ["o-1"]
        if rolls_back:
            client.portal.call(connection.rollback)
            assert client.portal.call(connection.run_sync, rows_in) == 0


@pytest.mark.parametrize("url", EVERY_DATABASE, indirect=True)
def test_a_sync_test_delivers_to_an_async_application_that_is_not_running(url, outbox_tester):
    outbox = outbox_tester(an_async_app(url))

    assert_events(outbox.deliver(paid()), [paid(), packed()])
    assert_events(outbox.committed(), [packed()])


@with_and_without_rollback
def test_the_lifespan_of_a_test_client_keeps_the_tests_data(app, outbox):
    subscribe_packing(app)
    api = FastAPI(lifespan=app.lifespan)
    api.post("/orders")(lambda: buy(app))

    with TestClient(api) as client:
        client.post("/orders")
    outbox.deliver()

    assert parcels(app) == ["o-1"]


class IgnoresBind(Session):
    def get_bind(self, *_, **__):
        return self.info["engine"]


@pytest.mark.parametrize("rolls_back", [True])
def test_every_session_on_the_engine_joins_the_transaction_of_the_test(app, rolls_back, request):
    earlier = Session(app.engine)
    outbox = request.getfixturevalue("outbox")  # checks that its rollback leaves no rows

    sessions = [earlier, Session(app.engine), IgnoresBind(info={"engine": app.engine})]
    for number, session in enumerate(sessions):
        with session:
            assert len(session.scalars(sa.select(Order)).all()) == number
            session.add(a_paid_order(f"o-{number}"))
            session.commit()

    assert len(outbox.deliver()) == 3
