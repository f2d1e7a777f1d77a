"""Only a read model writes to its tables, and only in their declared schema."""

import asyncio
import logging

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.sqlalchemy.read_models.journal import TOTALS, Note, add_note, run, service
from tests.adapters.sqlalchemy.read_models.test_emptying import metadata, other_schema
from tests.adapters.sqlalchemy.read_models.test_operating import findings
from tests.support import servers
from tests.support.durable.service import (
    PATIENCE,
    Echo,
    Step,
    an_app,
    notes,
    on_every_database,
    on_postgresql,
    record,
    rows,
)

__all__ = ["metadata", "other_schema"]

ONCE = Retry(attempts=1)


class Ledger(orm.DeclarativeBase):
    pass


class Entry(Ledger):
    __tablename__ = "entries"
    __mapper_args__ = {"polymorphic_on": "kind"}  # noqa: RUF012
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    kind: orm.Mapped[str] = orm.mapped_column(sa.String(10))


class Sale(Entry):
    __mapper_args__ = {"polymorphic_identity": "sale"}  # noqa: RUF012


class Correction(Entry):
    __mapper_args__ = {"polymorphic_identity": "correction"}  # noqa: RUF012


def add_sale(_event: Step, session: orm.Session) -> None:
    session.add(Sale())


def warnings_in(caplog):
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


def errors(database):
    query = "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'"
    return [error for (error,) in rows(database, query)]


@pytest.mark.parametrize("has_own_session", [False, True])
def test_write_of_another_subscriber_fails(database, app, has_own_session):
    def with_given_session(event: Echo, session: orm.Session) -> None:
        session.add(Note(label=event.label))

    def with_own_session(event: Echo) -> None:
        with app.session() as session, session.begin():
            with_given_session(event, session)

    app.subscriber("imports", retry=ONCE)(
        with_own_session if has_own_session else with_given_session
    )

    run(app)  # the first load would refuse a table that the subscriber has already written to
    run(app, "a1 b1", Echo)

    _, second = errors(database)
    assert "subscriber 'imports' writes to table notes of read model 'journal'" in second
    assert notes(database) == []


def test_the_tester_shows_the_write_of_another_subscriber(app):
    app.subscriber("imports")(add_note)

    with OutboxTester(app) as tester, pytest.raises(SubscriptionError, match="'imports' writes"):
        tester.deliver(Step(aggregate_id="a", label="a1"))


@on_every_database
def test_a_subscriber_may_ask_for_a_rebuild(database, app):
    @app.subscriber("nightly", retry=ONCE)
    def rebuild(_event: Echo) -> None:
        app.read_models.rebuild("journal")

    run(app, "a1")
    run(app, "b1", Echo)

    assert errors(database) == []


def test_write_of_an_async_subscriber_fails(database):
    async def add(event: Step, session: AsyncSession) -> None:
        session.add(Note(label=event.label))

    async def serve():
        app = service(create_async_engine(database.url.set(drivername="sqlite+aiosqlite")), add)
        app.subscriber("imports", retry=ONCE)(add)
        async with app.lifespan():
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)
            async with app.session() as session, session.begin():
                await session.run_sync(lambda sync_session: record(app, sync_session, "a1"))
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    asyncio.run(serve())

    [error] = errors(database)
    assert "'imports'" in error


def test_reads_and_other_tables_are_allowed(database, app, caplog):
    @app.subscriber("count")
    def count(_event: Step, session: orm.Session) -> None:
        amount = session.scalar(sa.select(sa.func.count(Note.id)))
        session.execute(sa.insert(TOTALS).values(amount=amount))

    run(app, "a1")
    app.read_models.rebuild("journal")
    run(app)

    assert len(rows(database, "SELECT amount FROM totals")) == 1
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(
    "has_broker", [False, pytest.param(True, marks=pytest.mark.service("redis"))]
)
def test_event_of_a_read_model_cannot_bypass_the_outbox(database, new_engine, has_broker):
    options = {"broker": servers.redis_url(), "topic": "never-written"} if has_broker else {}
    app = an_app(new_engine(), metadata=Note.metadata, archive=True, **options)
    app.read_model("journal", tables=[Note])(add_note)

    with app:
        with pytest.raises(SubscriptionError, match="'journal' would lose its effect"):
            app.event_manager.publish(Step(aggregate_id="a", label="a1"))
        if not has_broker:
            app.event_manager.publish(Echo(aggregate_id="a", label="a2"))

    assert rows(database, "SELECT * FROM durable_delivery") == []


@on_postgresql
@pytest.mark.parametrize("route", ["schema_translate_map", "search_path", "search_path and text"])
def test_write_to_the_table_of_a_tenant_fails(database, new_engine, metadata, other_schema, route):
    Note.__table__.to_metadata(metadata, schema=other_schema).create(database)
    default_schema = sa.inspect(database).default_schema_name

    def add_for_tenant(event: Step, session: orm.Session) -> None:
        if route.startswith("search_path"):
            session.execute(sa.text(f"SET LOCAL search_path TO {other_schema}, {default_schema}"))
        else:
            session.connection().execution_options(schema_translate_map={None: other_schema})
        if route.endswith("text"):
            session.execute(sa.text("""insert into "notes"(label) values ('a1')"""))
        else:
            add_note(event, session)

    run(service(new_engine(), add_for_tenant, retry=ONCE), "a1")

    [error] = errors(database)
    assert f"writes to {other_schema}.notes" in error
    assert rows(database, f"SELECT id FROM {other_schema}.notes") == []


@on_postgresql
@pytest.mark.parametrize("has_namesake", [False, True])
def test_read_model_may_select_a_schema_if_it_writes_to_its_own_table(
    database, new_engine, caplog, metadata, other_schema, *, has_namesake
):
    if has_namesake:
        Note.__table__.to_metadata(metadata, schema=other_schema).create(database)
    default_schema = sa.inspect(database).default_schema_name

    def read_from_tenant(event: Step, session: orm.Session) -> None:
        session.execute(sa.text(f"SET LOCAL search_path TO {other_schema}, {default_schema}"))
        session.scalars(sa.select(Note.id).with_for_update()).all()
        if has_namesake:
            session.execute(sa.text(f"SET LOCAL search_path TO {default_schema}"))
        add_note(event, session)

    app = service(new_engine(), read_from_tenant, retry=ONCE)
    run(app, "a1")
    app.read_models.rebuild("journal")
    run(app)

    assert rows(database, "SELECT label FROM notes") == [("a1",)]
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(
    ("listed", "unlisted"),
    [
        ([Sale], "Correction"),
        ([Entry], "Correction, Sale"),
        ([Sale, Correction], None),
        ([Entry.__table__], None),
    ],
)
def test_table_that_is_shared_with_an_unlisted_class_is_rejected(
    database, new_engine, listed, unlisted
):
    Ledger.metadata.drop_all(database)
    Ledger.metadata.create_all(database)
    app = service(new_engine(), handler=None)
    app.read_model("journal", tables=listed)(add_sale)

    if unlisted is None:
        run(app, "a1")
        assert rows(database, "SELECT kind FROM entries") == [("sale",)]
        assert "also holds" not in findings(app)
        assert app.read_models.rebuild("journal").gaps == ()
        return
    problem = f"table entries also holds the rows of {unlisted}, which"
    with pytest.raises(ConfigurationError, match=problem):
        app.start()
    assert problem in findings(app)
