"""The tester in a suite that has its own engine, a running application, or no pytest."""

import asyncio
import contextlib
import datetime as dt
import shutil
import subprocess
import sys
import threading
import warnings
from pathlib import Path

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_pytest import OutboxTester, assert_events
from tests.adapters.pytest_plugin.shop import (
    EVENTS,
    PARCELS,
    Base,
    OrderPaid,
    Parcel,
    a_packed_parcel,
    a_paid_order,
    packed,
    paid,
)
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.script import child_environment

with warnings.catch_warnings(action="ignore"):  # newer versions of Starlette prefer httpx2
    from fastapi.testclient import TestClient

_HOUR = dt.timedelta(hours=1)
_MEMORY = {"poolclass": sa.StaticPool, "connect_args": {"check_same_thread": False}}

with_and_without_rollback = pytest.mark.parametrize("rolls_back", [False, True])


@pytest.fixture
def anyio_backend():
    return "asyncio"


def pack(event: OrderPaid, session: Session):
    session.add(a_packed_parcel(event))


async def pack_async(event: OrderPaid, session: AsyncSession):
    session.add(a_packed_parcel(event))


def an_app(engine, handler=pack, subscriber_options=None, **options):
    router = Router()
    router.subscriber("packing", **subscriber_options or {})(handler)
    metadata = sa.MetaData()
    app = Application.service(
        "shop", engine, metadata=metadata, events=EVENTS, routers=[router], **options
    )
    for name in ("orders", "parcels"):
        Base.metadata.tables[name].to_metadata(metadata)
    return app


def create_tables(app, bind):
    app.store.table.metadata.create_all(bind)


def buy(engine, order_id="o-1"):
    with Session(engine) as session, session.begin():
        session.add(a_paid_order(order_id))


def parcels(engine):
    with Session(engine) as session:
        return list(session.scalars(PARCELS))


def never_connect(*_):
    raise AssertionError("the test has connected to the application's own database")


@pytest.fixture
def file_engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    yield engine
    engine.dispose()


@pytest.fixture
def app(file_engine):
    app = an_app(file_engine)
    create_tables(app, file_engine)
    return app


@pytest.fixture(params=["memory", *EVERY_DATABASE])
def suite_engine(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "memory":
            engine = sa.create_engine("sqlite://", **_MEMORY)
        else:
            engine = sa.create_engine(stack.enter_context(own_database(request.param, tmp_path)))
        stack.callback(engine.dispose)
        yield engine


def test_the_application_moves_to_the_suites_engine_and_back(suite_engine):
    own_engine = sa.create_engine("postgresql+psycopg://", creator=never_connect)
    sessions = sessionmaker(own_engine)
    app = an_app(own_engine, sessions=sessions)
    create_tables(app, suite_engine)

    with suite_engine.connect() as connection:
        connection.begin()
        with OutboxTester(app, connection=connection) as outbox:
            buy(suite_engine, "o-1")
            assert_events(outbox.deliver(), [paid("o-1"), packed("o-1")])
            assert parcels(suite_engine) == ["o-1"]
    assert parcels(suite_engine) == []

    with OutboxTester(app, engine=suite_engine) as outbox, app:
        buy(suite_engine, "o-2")
        with sessions.begin() as session:
            session.add(a_paid_order("o-3"))
            recorder = app.outbox.recorder(session)
            recorder.schedule_event("tester.order", "o-4", paid("o-4"), name="pay", after=_HOUR)
        assert app.store.backlog().pending == 2
        outbox.advance(_HOUR)
    assert parcels(suite_engine) == ["o-2", "o-3", "o-4"]

    assert app.engine is app.store.engine is sessions().get_bind() is own_engine
    with pytest.raises(UnitOfWorkError, match="not attached"):
        app.outbox.recorder(Session(suite_engine))


@pytest.mark.anyio
@with_and_without_rollback
async def test_an_async_application_moves_to_the_suites_engine(rolls_back, outbox_tester):
    own_engine = create_async_engine("postgresql+asyncpg://", async_creator=never_connect)
    app = an_app(own_engine, pack_async)
    engine = create_async_engine("sqlite+aiosqlite://", **_MEMORY)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        async with engine.begin() as connection:
            await connection.run_sync(app.store.table.metadata.create_all)
        if rolls_back:
            connection = await stack.enter_async_context(engine.connect())
            await connection.begin()
            outbox = outbox_tester(app, connection=connection)
        else:
            outbox = outbox_tester(app, engine=engine)
        async with AsyncSession(engine) as session, session.begin():
            session.add(a_paid_order())

        assert_events(await outbox.deliver_async(), [paid(), packed()])


def test_the_application_keeps_running_after_a_mistake(app, tmp_path):
    with app:
        with pytest.raises(TypeError, match="expected an Engine"):
            OutboxTester(app, engine=create_async_engine("sqlite+aiosqlite://"))
        with app.engine.connect() as connection, pytest.raises(ValueError, match="begin"):
            OutboxTester(app, connection=connection)
        with app.engine.begin() as connection:
            connection.execute(Base.metadata.tables["orders"].delete())  # takes the write lock
            with pytest.raises(RuntimeError, match="cannot pause"):
                OutboxTester(app, connection=connection)
        other = sa.create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=sa.NullPool)
        with other.begin() as connection, pytest.raises(ValueError, match="another engine"):
            OutboxTester(app, engine=app.engine, connection=connection)
        assert "relay" in app.health().components


def test_events_on_an_engine_that_the_tester_was_not_given_are_reported(app, outbox_tester):
    other = sa.create_engine("sqlite://", **_MEMORY)
    create_tables(app, other)
    outbox_tester(app)

    with (
        pytest.warns(RuntimeWarning, match=r"outbox_tester\(app, engine=...\)"),
        pytest.raises(UnitOfWorkError, match=r"outbox_tester\(app, engine=engine\)"),
    ):
        buy(other)
    other.dispose()


def test_a_running_application_is_paused_and_restarted_with_its_roles(app):
    app.start(roles="relay,consume")
    with contextlib.closing(app.store), contextlib.ExitStack() as stack:
        stack.callback(app.shutdown)
        components = set(app.health().components)
        threads = set(threading.enumerate())

        with OutboxTester(app) as outbox:
            assert app.is_running
            assert set(threading.enumerate()) < threads
            buy(app.engine, "o-1")
            assert_events(outbox.deliver(), [paid("o-1"), packed("o-1")])
            buy(app.engine, "undelivered")

        assert set(app.health().components) == components
        buy(app.engine, "o-2")
        assert app.wait_until_idle()
        assert parcels(app.engine) == ["o-1", "o-2"]


def test_an_application_that_its_owner_stops_during_the_test_is_not_restarted(app):
    with contextlib.ExitStack() as testers, app:
        testers.enter_context(OutboxTester(app))

    assert not app.is_running


def test_dropped_tables_leave_the_application_paused_for_the_next_test(app):
    with app:
        with pytest.warns(RuntimeWarning, match="stays paused"), OutboxTester(app):
            app.store.table.metadata.drop_all(app.engine)
        create_tables(app, app.engine)
        with OutboxTester(app):
            assert app.is_running
        assert "relay" in app.health().components

    assert not app.is_running


def test_a_sync_test_pauses_the_async_application_of_a_shared_client(app):
    async_engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
    async_app = an_app(async_engine, pack_async)
    api = FastAPI(lifespan=async_app.lifespan)

    @api.post("/orders/{order_id}")
    async def create(order_id: str):
        async with async_app.session() as session, session.begin():
            session.add(a_paid_order(order_id))

    with TestClient(api) as client:
        with OutboxTester(async_app) as outbox:
            client.post("/orders/o-1")
            assert_events(outbox.deliver(), [paid(), packed()])
        client.post("/orders/o-2")
        assert async_app.wait_until_idle()

    assert not async_app.is_running
    assert parcels(app.engine) == ["o-1", "o-2"]


@pytest.mark.anyio
async def test_an_async_test_pauses_the_application_on_its_own_loop(app, caplog):
    async_engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
    async_app = an_app(async_engine, pack_async)

    async def buy_async(order_id):
        async with async_app.session() as session, session.begin():
            session.add(a_paid_order(order_id))

    async with async_app.lifespan():
        await buy_async("o-1")
        assert await asyncio.to_thread(async_app.wait_until_idle)
        with OutboxTester(async_app) as outbox:
            await buy_async("o-2")
            assert_events(await outbox.deliver_async(), [paid("o-2"), packed("o-2")])
        await buy_async("o-3")
        assert await asyncio.to_thread(async_app.wait_until_idle)

    assert parcels(app.engine) == ["o-1", "o-2", "o-3"]
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


def test_each_test_can_have_a_tester_inside_that_of_a_shared_client(file_engine):
    app = an_app(sa.create_engine("postgresql+psycopg://", creator=never_connect))
    create_tables(app, file_engine)

    with OutboxTester(app, engine=file_engine), app:
        buy(file_engine, "from the client's fixture")
        with file_engine.connect() as connection:
            connection.begin()
            with OutboxTester(app, connection=connection) as outbox:
                buy(file_engine, "o-1")
                assert_events(outbox.deliver(), [paid("o-1"), packed("o-1")])
                with pytest.raises(RuntimeError, match="already has a tester"):
                    OutboxTester(app)
        with OutboxTester(app) as outbox:
            buy(file_engine, "o-2")
            assert_events(outbox.deliver(), [paid("o-2"), packed("o-2")])
        assert app.is_running

    assert not app.is_running
    assert parcels(file_engine) == ["o-2"]


def test_only_a_writer_blocks_delivery_on_an_unprepared_engine(file_engine, outbox_tester):
    app = an_app(file_engine)
    create_tables(app, file_engine)
    outbox = outbox_tester(app)
    buy(file_engine)

    with Session(file_engine) as session:
        session.add(Parcel(id="uncommitted"))
        session.flush()
        with pytest.raises(RuntimeError, match="commit or close it first"):
            outbox.deliver()
        session.rollback()

        assert list(session.scalars(PARCELS)) == []
        assert_events(outbox.deliver(), [paid(), packed()])


@with_and_without_rollback
@pytest.mark.parametrize("prepare_sqlite", [True, False])
def test_a_handler_with_allow_commit_may_commit(file_engine, prepare_sqlite, rolls_back):
    def pack_and_commit(event: OrderPaid, session: Session):
        session.add(a_packed_parcel(event))
        session.commit()
        session.add(Parcel(id="rolled back"))
        session.flush()
        session.rollback()
        if event.aggregate_id == "failing":
            raise KeyError(event.aggregate_id)

    options = {"allow_commit": True}
    app = an_app(file_engine, pack_and_commit, options, prepare_sqlite=prepare_sqlite)
    create_tables(app, file_engine)

    with contextlib.ExitStack() as stack:
        connection = None
        if rolls_back:
            connection = stack.enter_context(file_engine.connect())
            connection.begin()
        outbox = stack.enter_context(OutboxTester(app, connection=connection))
        buy(file_engine, "o-1")
        buy(file_engine, "failing")

        delivered = outbox.deliver(duplicates=True, raise_errors=False)

        assert_events(delivered, [paid("o-1"), paid("failing"), packed("o-1")])
        assert [type(retry.error) for retry in outbox.retries] == [KeyError]
        assert parcels(file_engine) == ["o-1"]
    assert parcels(file_engine) == ([] if rolls_back else ["o-1"])


@pytest.mark.parametrize(
    ("runner", "summary"),
    [("pytest", "2 passed"), ("unittest", "Ran 1 test")],
    ids=["pytest", "unittest"],
)
@pytest.mark.extended
def test_a_whole_suite_passes(runner, summary, tmp_path):
    shutil.copy(
        Path(__file__).parent / "programs" / f"{runner}_suite.py", tmp_path / "test_club.py"
    )

    done = subprocess.run(
        [sys.executable, "-m", runner, "test_club.py"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )

    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert summary in output


@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda app: app.timers.search(), id="timers"),
        pytest.param(lambda app: app.sagas.summary(), id="sagas"),
        pytest.param(lambda app: app.jobs.find("unknown"), id="jobs"),
        pytest.param(lambda app: app.history.timeline("order", "o-1"), id="history"),
    ],
)
def test_the_operations_use_the_suites_engine_until_the_tester_closes(app, tmp_path, read):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/suite.db")
    create_tables(app, engine)
    used = set()
    for watched in (engine, app.engine):
        sa.event.listen(
            watched, "before_cursor_execute", lambda connection, *_: used.add(connection.engine.url)
        )

    with contextlib.closing(OutboxTester(app, engine=engine)):
        read(app)
        assert used == {engine.url}
    engine.dispose()
    used.clear()
    read(app)
    app.store.close()

    assert used == {app.engine.url}
