"""Each subscriber option, timers, a saga and a read model work on every documented driver.

Drivers differ in the parameters that they accept and the types that they return. The options come
from the table of ``test_option_pairs``, where a test fails if the decorator gains another.
"""

import asyncio
import itertools
import logging
import time

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent, Saga, handles, starts_with
from pragmatic_ddd_app import Application, Job, Retry, Router, Versioned, enqueue
from tests.adapters.sqlalchemy.deliveries.pair_workload import OutageError, RejectedError
from tests.adapters.sqlalchemy.deliveries.test_option_pairs import DEPENDENCY, OPTIONS
from tests.support.databases import own_database
from tests.support.durable.service import HOUR, MILLISECOND, rows

# By database, each driver's URL scheme and module.
DRIVERS = {
    "sqlite": {"sqlite+pysqlite": "sqlite3", "sqlite+aiosqlite": "aiosqlite"},
    "postgresql": {
        "postgresql+psycopg": "psycopg",
        "postgresql+psycopg_async": "psycopg",
        "postgresql+psycopg2": "psycopg2",
        "postgresql+pg8000": "pg8000",
        "postgresql+asyncpg": "asyncpg",
    },
    "mariadb": {
        "mysql+pymysql": "pymysql",
        "mysql+aiomysql": "aiomysql",
        "mysql+asyncmy": "asyncmy",
        "mysql+mysqldb": "MySQLdb",
        "mysql+mysqlconnector": "mysql.connector",
    },
}
NUMBERS = [1, 2, 3]
# The option `retry` pauses on the first, and dead-letters on the second.
FAILURES = {"retry": [OutageError, RejectedError], "latest_only": [ValueError]}
POOL = {"pool_size": 8, "max_overflow": 0}  # reconnecting would take much of the time
SETTINGS = {"outbox.poll-interval": "500ms", "durable.poll-interval": "500ms"}


class Counted(DomainEvent, name="drivers.counted"):
    number: int


class Reminded(DomainEvent, name="drivers.reminded"):
    number: int


class AuditDue(DomainEvent, name="drivers.audit-due"):
    pass


class Audited(DomainEvent, name="drivers.audited"):
    number: int


class Reindex(Job, name="drivers.reindex"):
    number: int


class Base(orm.DeclarativeBase):
    pass


class Counter(Base, Versioned, AggregateRoot, name="drivers.counter"):
    __tablename__ = "counters"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Audit(Base, Versioned, Saga, name="drivers.audit"):
    __tablename__ = "audits"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def begin(self, event: Reminded) -> None:
        self.schedule_event(AuditDue(aggregate_id=self.id), name="due", after=MILLISECOND)

    @handles(lambda event: event.aggregate_id)
    def end(self, event: AuditDue) -> None:
        self.collect_event(Audited(aggregate_id=self.id, number=1))
        self.complete()


class EffectColumns:
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    subscriber: orm.Mapped[str] = orm.mapped_column(sa.String(40))
    number: orm.Mapped[int]


class Effect(EffectColumns, Base):
    __tablename__ = "effects"


class ViewRow(EffectColumns, Base):
    __tablename__ = "view_rows"


def new_handler(name, event_type, *, is_async, model=Effect):
    """Return a handler that raises its planned failures, and then adds a row for each event."""
    failures = list(FAILURES.get(name, ()))

    def apply(session, received):
        if failures:
            raise failures.pop(0)("as planned")
        for event in received if isinstance(received, list) else [received]:
            session.add(model(subscriber=name, number=event.number))
        if name == "allow_commit":
            session.commit()

    def handle(received: event_type, session: orm.Session):
        apply(session, received)

    async def handle_async(received: event_type, session: AsyncSession):
        await session.run_sync(apply, received)

    return handle_async if is_async else handle


def new_application(engine):
    is_async = engine.dialect.is_async
    router = Router()
    plain = {DEPENDENCY: Counted, "timer": Reminded, "saga": Audited, "job": Reindex}
    for name, event_type in plain.items():
        router.subscriber(name)(new_handler(name, event_type, is_async=is_async))
    for name, option in OPTIONS.items():
        arguments = {"retry": Retry(first_delay=MILLISECOND)} | option.arguments
        event_type = list[Counted] if "batch_size" in arguments else Counted
        router.subscriber(name, **arguments)(new_handler(name, event_type, is_async=is_async))
    project = new_handler("view", Counted, is_async=is_async, model=ViewRow)
    router.read_model("view", tables=[ViewRow])(project)
    router.saga(Audit)
    tenants = itertools.cycle(["large", "small"])
    return Application.service(
        "shop",
        engine,
        metadata=Base.metadata,
        events=[Counted, Reminded, AuditDue, Audited],
        routers=[router],
        settings=SETTINGS,
        archive=True,
        headers=lambda: {"tenant": next(tenants)},
    )


def publish_before_start(session):
    """Store an event for the relay, and for the history that the read model loads."""
    counter = Counter(id=1)
    session.add(counter)
    counter.collect_event(Counted(aggregate_id=1, number=NUMBERS[0]))
    counter.schedule_event(Reminded(aggregate_id=1, number=0), name="cancelled", after=HOUR)
    enqueue(session, Reindex(aggregate_id="all", number=0), after=HOUR)
    session.commit()


def publish(session):
    counter = session.get_one(Counter, 1)
    for number in NUMBERS[1:]:
        counter.collect_event(Counted(aggregate_id=1, number=number))
    counter.cancel_scheduled_event("cancelled")
    counter.schedule_event(Reminded(aggregate_id=1, number=1), name="fired", after=MILLISECOND)
    enqueue(session, Reindex(aggregate_id="all", number=1), after=MILLISECOND)
    session.commit()


def effects(observer):
    found = {}
    for table in ("effects", "view_rows"):
        for name, number in rows(observer, f"SELECT subscriber, number FROM {table} ORDER BY id"):
            found.setdefault(name, []).append(number)
    found["unordered"] = sorted(found.get("unordered", []))
    found["latest_only"] = found.get("latest_only", [])[-1:]
    return found


def wait_for(read, expected):
    deadline = time.monotonic() + 90
    while (found := read()) != expected and time.monotonic() < deadline:
        time.sleep(0.25)
    assert found == expected


def check_results(app, observer):
    expected = dict.fromkeys([*OPTIONS, DEPENDENCY, "view"], NUMBERS)
    expected |= {"condition": [1, 3], "latest_only": [3], "timer": [1], "saga": [1], "job": [1]}
    dead_letters = "SELECT message_id FROM durable_delivery WHERE status = 'FAILED'"

    wait_for(lambda: len(rows(observer, dead_letters)), 1)
    app.subscribers.named("retry").replay(rows(observer, dead_letters)[0])
    wait_for(lambda: effects(observer), expected)

    assert not app.timers.search().entries
    assert len(app.sagas.summary()) == 1
    assert len(app.subscribers.status()) == len(expected) + 1  # the saga is one too


def run_sync(url, observer):
    engine = sa.create_engine(url, **POOL)
    app = new_application(engine)
    Base.metadata.create_all(observer)
    try:
        with app.session() as session:
            publish_before_start(session)
        with app, app.session() as session:
            publish(session)
            check_results(app, observer)
    finally:
        engine.dispose()


async def run_async(url, observer):
    engine = create_async_engine(url, **POOL)
    app = new_application(engine)
    Base.metadata.create_all(observer)
    try:
        async with app.session() as session:
            await session.run_sync(publish_before_start)
        async with app.lifespan(), app.session() as session:
            await session.run_sync(publish)
            await asyncio.to_thread(check_results, app, observer)
    finally:
        await engine.dispose()


def every_driver():
    for database_name, drivers in DRIVERS.items():
        marks = [] if database_name == "sqlite" else [pytest.mark.service(database_name)]
        for scheme in drivers:
            yield pytest.param(database_name, scheme, marks=marks, id=scheme)


@pytest.fixture
def observer(database_name, scheme, tmp_path):
    """An engine with the default driver, for an empty database."""
    pytest.importorskip(DRIVERS[database_name][scheme])
    with own_database(database_name, tmp_path) as url:
        engine = sa.create_engine(url)
        yield engine
        engine.dispose()


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("database_name", "scheme"), list(every_driver()))
@pytest.mark.extended
def test_every_feature_works_on_every_driver(observer, scheme, caplog, monkeypatch):
    monkeypatch.setattr(
        "pragmatic_ddd_app.runtime.read_model_loop._POLL_INTERVAL", 400 * MILLISECOND
    )
    url = observer.url.set(drivername=scheme)

    if url.get_dialect().is_async:
        asyncio.run(run_async(url, observer))
    else:
        run_sync(url, observer)

    errors = [record.message for record in caplog.records if record.levelno >= logging.ERROR]
    assert [error for error in errors if "as planned" not in error] == []
