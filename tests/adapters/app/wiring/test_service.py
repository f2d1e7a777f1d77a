"""``Application.service``: its defaults, its group, and the work that it must not leave behind."""

import asyncio
import datetime as dt
import logging
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application, DomainEvent, Job, Router, enqueue
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.connections.engine import accept_unprepared_sqlite
from pragmatic_ddd_sqlalchemy.operations.moving.destination import senders_following
from tests.support.durable.service import (
    EVERY_DATABASE,
    HOUR,
    PATIENCE,
    TABLES,
    Note,
    change,
    notes,
    on_every_database,
    rows,
)
from tests.support.servers import redis_url

_ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}
_SLOW_SERVERS = [
    pytest.param(*server.values, marks=[*server.marks, pytest.mark.slow])
    for server in EVERY_DATABASE[1:]
]
on_sqlite_and_slowly_on_servers = pytest.mark.parametrize(
    "database", ["sqlite", *_SLOW_SERVERS], indirect=True
)


class Write(Job, name="service.write"):
    label: str


def writer(name="writer"):
    router = Router()

    @router.subscriber(name)
    def write(job: Write, session: orm.Session) -> None:
        session.add(Note(label=job.label))

    return router


@pytest.fixture
def new_service(new_engine):
    def create(name="shop", **options):
        options.setdefault("routers", [writer()])
        return Application.service(name, new_engine(), metadata=sa.MetaData(), **options)

    return create


@pytest.fixture
def old_backlog(new_service, database):
    """A job that waits in the group that the plain constructor of 1.0.0rc2 has used."""
    leave_backlog(new_service(group="outbox_message"), database)


def leave_backlog(app, database):
    commit(app, "old")
    change(database, TABLES.subscriptions, is_paused=1)
    with app:
        assert app.wait_until_idle(PATIENCE)
    change(database, TABLES.subscriptions, is_paused=0, served_at=dt.datetime.now(dt.UTC) - HOUR)
    assert notes(database) == []


def commit(app, label):
    job = Write(aggregate_id="key", label=label)
    with app.session() as session, session.begin():
        enqueue(session, job)
    return job


def run(app, label, subscriber="writer"):
    with app:
        app.wait_until_handled(commit(app, label), subscriber, timeout=PATIENCE)


def groups(database):
    return {group for (group,) in rows(database, "SELECT consumer_group FROM durable_subscription")}


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_service_starts_quietly_and_leaves_sqlite_alone(new_engine, tmp_path, caplog):
    engine = new_engine(f"sqlite:///{tmp_path}/new.db")
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, routers=[writer()])
    metadata.create_all(engine)
    with app:
        assert app.wait_until_idle(PATIENCE)

    assert app._messaging.source == "/shop"
    assert catalogue_of(app).service == "shop"
    assert rows(engine, "PRAGMA journal_mode") == [("delete",)]
    assert warnings_in(caplog) == []
    assert app.diagnose() == []


@pytest.mark.parametrize(
    ("options", "group"),
    [
        ({"group": None}, "shop"),
        ({"group": "sales"}, "sales"),
        ({"broker": redis_url(), "topic": "orders"}, "shop"),
        ({"broker": redis_url(), "topic": "orders", "group": "sales"}, "sales"),
        ({"broker": redis_url(), "topic": "a", "settings": {"redis.consumer-group": "eu"}}, "eu"),
        ({"routers": [], "events": [Write]}, "shop"),
    ],
)
def test_the_name_is_only_the_default_group(new_service, options, group):
    app = new_service(**options)

    assert (app.subscribers.group, app.service_name) == (group, "shop")


@on_sqlite_and_slowly_on_servers
def test_an_async_service_stores_work_under_its_name(database, caplog):
    router = Router()

    @router.subscriber("writer")
    async def write(job: Write, session: AsyncSession) -> None:
        session.add(Note(label=job.label))

    async def serve(name):
        backend = database.url.get_backend_name()
        url = database.url.set(drivername=f"{backend}+{_ASYNC_DRIVERS[backend]}")
        engine = create_async_engine(url)
        app = Application.service(name, engine, metadata=sa.MetaData(), routers=[router])
        async with app.lifespan():
            async with app.session() as session, session.begin():
                enqueue(session, Write(label=name))
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    asyncio.run(serve("shop"))
    with pytest.raises(ConfigurationError, match=r"group='shop'.*move-outbox"):
        asyncio.run(serve("renamed"))

    assert (notes(database), groups(database)) == (["shop"], {"shop"})
    assert warnings_in(caplog) == []


@on_every_database
@pytest.mark.usefixtures("old_backlog")
def test_it_neither_starts_nor_enqueues_until_the_old_work_is_moved(
    new_service, database, caplog, monkeypatch
):
    app = new_service()
    with pytest.raises(ConfigurationError, match=r"group='outbox_message'.*move-outbox"):
        app.start()
    with pytest.raises(ConfigurationError, match="group='outbox_message'"):
        commit(app, "too early")
    assert groups(database) == {"outbox_message"}

    monkeypatch.setattr(gate, "CHECK_SECONDS", 0.0)
    move = ApplicationMoves(app).from_group("outbox_message")
    with senders_following(move):
        move.run()
    caplog.clear()
    run(app, "new")

    assert (notes(database), groups(database)) == (["old", "new"], {"shop"})
    assert warnings_in(caplog) == []


@pytest.mark.usefixtures("old_backlog")
def test_the_old_group_can_be_kept(new_service, database, caplog):
    run(new_service(group="outbox_message"), "new")

    assert (notes(database), groups(database)) == (["old", "new"], {"outbox_message"})
    assert warnings_in(caplog) == []


@pytest.mark.usefixtures("old_backlog")
def test_doctor_reports_the_old_work_as_an_error(new_service):
    findings = new_service(routers=[], events=[Write]).diagnose()

    errors = [finding.problem for finding in findings if finding.severity is Severity.ERROR]
    assert any("outbox_message" in problem for problem in errors)


@on_sqlite_and_slowly_on_servers
def test_a_second_service_needs_its_own_outbox_table(new_service, new_engine, database, caplog):
    shop = new_service()
    commit(new_service(roles=[]), "waiting")
    with pytest.raises(ConfigurationError, match="its own outbox table"):
        new_service("billing", routers=[], events=[Write]).start()

    table = outbox_table(sa.MetaData(), "billing_outbox")
    table.create(database)
    try:
        store = SqlAlchemyOutboxStore(accept_unprepared_sqlite(new_engine()), table=table)
        run(new_service("billing", routers=[writer("bill")], store=store), "billing", "bill")
        run(shop, "shop")
    finally:
        table.drop(database)

    assert notes(database) == ["billing", "waiting", "shop"]
    assert warnings_in(caplog) == []


def test_a_group_that_is_served_elsewhere_is_accepted(new_service):
    commit(new_service("billing"), "waiting")

    with new_service(roles=[], settings={"durable.served-elsewhere": "billing"}) as app:
        assert app.is_running


@pytest.mark.service("redis")
def test_adding_a_broker_moves_the_outbox_and_keeps_the_backlog(new_service, database, caplog):
    leave_backlog(new_service(), database)
    caplog.clear()
    options = {"broker": redis_url(), "topic": f"service-{uuid.uuid4().hex}"}
    app = new_service(**options)

    with pytest.raises(ConfigurationError, match="move-outbox"):
        app.start()
    record = app.store.internals.destination
    record.replace(record.read_destination(), Destination(f"redis:{options['topic']}", "shop"))
    run(app, "new")

    assert notes(database) == ["old", "new"]
    assert warnings_in(caplog) == []


@pytest.mark.service("redis")
def test_a_service_that_only_publishes_logs_no_warning(new_service, caplog):
    class Noted(DomainEvent, name="service.noted"):
        pass

    topic = f"service-{uuid.uuid4().hex}"
    with new_service(routers=[], events=[Noted], broker=redis_url(), topic=topic) as app:
        assert app.diagnose() == []

    assert warnings_in(caplog) == []


def test_the_tester_runs_a_service_without_registering_its_group(new_service, database):
    app = new_service()
    with OutboxTester(app) as tester:
        commit(app, "tested")
        tester.deliver()

    assert (notes(database), groups(database)) == (["tested"], set())


def test_a_job_cannot_redeclare_its_key(new_service):
    class ConcertJob(Job):
        aggregate_id: str

    class Remind(ConcertJob, name="service.remind"):
        pass

    with pytest.raises(TypeError, match="Remind redeclares aggregate_id"):
        new_service(events=[Remind])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "my shop"}, "invalid name 'my shop'"),
        ({"group": 7}, "group = 7: expected a str"),
        ({"group": ""}, "group"),
        ({"router": []}, "unexpected keyword argument 'router'"),
    ],
)
def test_invalid_arguments_are_named(new_service, options, message):
    with pytest.raises((TypeError, ConfigurationError), match=message):
        new_service(**options)
