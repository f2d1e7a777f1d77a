"""Fixtures for the tests of subscribers, timers and sagas."""

import contextlib
import shutil
import threading
import time

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app.wiring.format_record import STORED_FORMAT
from pragmatic_ddd_sqlalchemy.connections.engine import accept_unprepared_sqlite
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.durable.tables import format_table
from tests.support.databases import own_database
from tests.support.durable.service import GROUP, HOUR, PATIENCE, TABLES, Base, an_app
from tests.support.durable.store_steps import SHIP, claim, events, finish
from tests.support.late_calls import join_late_calls


@pytest.fixture(scope="module")
def database_named(tmp_path_factory):
    engines = {}

    def get(name):
        if name not in engines:
            url = stack.enter_context(own_database(name, tmp_path_factory.mktemp("durable")))
            engines[name] = sa.create_engine(url)
            stack.callback(engines[name].dispose)
            an_app(sa.create_engine("sqlite://"))  # adds the tables
            Base.metadata.create_all(engines[name])
        return engines[name]

    with contextlib.ExitStack() as stack:
        yield get


@pytest.fixture
def database(request, database_named, tmp_path_factory):
    """An engine for inspecting empty tables; SQLite unless the test is parametrized."""
    engine = database_named(getattr(request, "param", "sqlite"))
    if engine.dialect.name == "sqlite":
        # A prepared engine switches its file to WAL mode, which the next test must not inherit.
        file = shutil.copy(engine.url.database, tmp_path_factory.mktemp("durable"))
        engine = sa.create_engine(f"sqlite:///{file}")
        _record_format(engine)
        yield engine
        engine.dispose()
        return
    with engine.begin() as connection:
        for table in Base.metadata.sorted_tables:
            connection.execute(sa.delete(table))
    _record_format(engine)
    yield engine


def _record_format(engine):
    """Tests store deliveries before a first start, which would take them for earlier data."""
    record = {"outbox": "outbox_message", "stored_format": STORED_FORMAT}
    with engine.begin() as connection:
        connection.execute(sa.insert(format_table(Base.metadata)), record)


@pytest.fixture
def new_engine(database):
    def create(url=database.url, **options):
        engine = sa.create_engine(url, **options)
        stack.callback(engine.dispose)
        return engine

    with contextlib.ExitStack() as stack:
        yield create


@pytest.fixture
def transactions(new_engine):
    transactions = DeliveryTransactions(accept_unprepared_sqlite(new_engine()), TABLES, HOUR)
    yield transactions
    transactions.close()


@pytest.fixture
def app(new_engine):
    return an_app(new_engine())


@pytest.fixture
def engine(new_engine):
    """An engine that is set up as a service does it."""
    engine = accept_unprepared_sqlite(new_engine())
    # The store copies the engine, and a copy sees later listeners only if there was one before.
    sa.event.listen(engine, "before_cursor_execute", lambda *_: None)
    return engine


@pytest.fixture
def new_store():
    """Create the store of a process, with the subscriber ``ship``."""

    def create(engine):
        transactions = DeliveryTransactions(engine, TABLES, HOUR)
        stack.callback(transactions.close)
        store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR)
        store.register([SHIP])
        return store

    with contextlib.ExitStack() as stack:
        yield create


@pytest.fixture
def warm_store(new_store, engine):
    """A store that has read the subscriptions and the table sizes, as single statements need."""
    store = new_store(engine)
    for label in ("w1", "w2"):
        store.store(events(label))
        finish(store, claim(store))
    return store


@pytest.fixture
def time_out(monkeypatch):
    """Make the caller time out soon. Other calls have an hour, in case the machine is slow."""
    monkeypatch.setattr("pragmatic_ddd.application.durable.call_clock._TICK_SECONDS", 0.02)
    monkeypatch.setattr("pragmatic_ddd.application.durable.calls._CANCEL_SECONDS", 0.2)

    def shorten(call=None):
        (call or current_call.get()).clock._deadline = time.monotonic() + 0.1

    return shorten


@pytest.fixture
def wake():
    event = threading.Event()
    yield event
    event.set()
    join_late_calls(PATIENCE.total_seconds())
