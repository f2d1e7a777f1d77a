"""Only a read model writes to its tables, and only in their declared schema."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import SubscriptionError
from tests.adapters.sqlalchemy.read_models.journal import TOTALS, Note, add_note, run, service
from tests.adapters.sqlalchemy.read_models.test_emptying import metadata, other_schema
from tests.adapters.sqlalchemy.read_models.test_operating import findings
from tests.support.durable.service import (
    PATIENCE,
    Echo,
    Step,
    notes,
    on_postgresql,
    record,
    rows,
)

__all__ = ["metadata", "other_schema"]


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
    return [record.message for record in caplog.records if "table_ownership" in record.name]


@pytest.mark.parametrize("has_own_session", [False, True])
def test_write_of_another_subscriber_is_reported_once(database, app, caplog, has_own_session):
    def with_given_session(event: Echo, session: orm.Session) -> None:
        session.add(Note(label=event.label))

    def with_own_session(event: Echo) -> None:
        with app.session() as session, session.begin():
            with_given_session(event, session)

    app.subscriber("imports")(with_own_session if has_own_session else with_given_session)

    run(app)  # the first load would refuse a table that the subscriber has already written to
    run(app, "a1 b1", Echo)

    [warning] = warnings_in(caplog)
    assert "subscriber 'imports' writes to table notes of read model 'journal'" in warning
    assert sorted(notes(database)) == ["a1", "b1"]


def test_each_writing_subscriber_is_reported(app, caplog):
    app.subscriber("imports")(add_note)
    app.subscriber("refunds")(add_note)

    run(app)  # the first load needs an empty table
    run(app, "a1")

    imports, refunds = sorted(warnings_in(caplog))
    assert "'imports'" in imports
    assert "'refunds'" in refunds


def test_write_of_an_async_subscriber_is_reported(database, caplog):
    async def add(event: Step, session: AsyncSession) -> None:
        session.add(Note(label=event.label))

    async def serve():
        app = service(create_async_engine(database.url.set(drivername="sqlite+aiosqlite")), add)
        app.subscriber("imports")(add)
        async with app.lifespan():
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)
            async with app.session() as session, session.begin():
                await session.run_sync(lambda sync_session: record(app, sync_session, "a1"))
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    asyncio.run(serve())

    [warning] = warnings_in(caplog)
    assert "'imports'" in warning


def test_reads_and_other_tables_are_not_reported(database, app, caplog):
    @app.subscriber("count")
    def count(_event: Step, session: orm.Session) -> None:
        amount = session.scalar(sa.select(sa.func.count(Note.id)))
        session.execute(sa.insert(TOTALS).values(amount=amount))

    run(app, "a1")
    app.read_models.rebuild("journal")
    run(app)

    assert len(rows(database, "SELECT amount FROM totals")) == 1
    assert warnings_in(caplog) == []


def test_event_that_bypassed_the_outbox_is_reported_once(database, app, caplog):
    with app:
        assert app.wait_until_idle(PATIENCE)
        for label in ("a1", "a2"):
            app.event_manager.publish(Step(aggregate_id="a", label=label))
        assert app.wait_until_idle(PATIENCE)

    [warning] = warnings_in(caplog)
    assert "'journal' handles durable.step, which was published without the outbox" in warning
    assert notes(database) == ["a1", "a2"]


@on_postgresql
@pytest.mark.parametrize("route", ["schema_translate_map", "search_path"])
def test_write_to_the_table_of_a_tenant_is_reported(
    database, new_engine, caplog, metadata, other_schema, *, route
):
    Note.__table__.to_metadata(metadata, schema=other_schema).create(database)
    default_schema = sa.inspect(database).default_schema_name

    def add_for_tenant(event: Step, session: orm.Session) -> None:
        if route == "search_path":
            session.execute(sa.text(f"SET LOCAL search_path TO {other_schema}, {default_schema}"))
        else:
            session.connection().execution_options(schema_translate_map={None: other_schema})
        add_note(event, session)

    run(service(new_engine(), add_for_tenant), "a1 a2")

    [warning] = warnings_in(caplog)
    assert other_schema in warning
    assert len(rows(database, f"SELECT id FROM {other_schema}.notes")) == 2


@pytest.mark.parametrize(
    ("listed", "unlisted"),
    [
        ([Sale], "Correction"),
        ([Entry], "Correction, Sale"),
        ([Sale, Correction], None),
        ([Entry.__table__], None),
    ],
)
def test_table_that_is_shared_with_an_unlisted_class_needs_partial(
    database, new_engine, caplog, listed, unlisted
):
    Ledger.metadata.drop_all(database)
    Ledger.metadata.create_all(database)
    app = service(new_engine(), handler=None)
    app.read_model("journal", tables=listed)(add_sale)

    run(app, "a1")

    assert rows(database, "SELECT kind FROM entries") == [("sale",)]
    if unlisted is None:
        assert "also holds" not in caplog.text + findings(app)
        assert app.read_models.rebuild("journal").gaps == ()
        return
    problem = f"table entries also holds the rows of {unlisted}, which"
    assert problem in caplog.text
    assert problem in findings(app)
    with pytest.raises(SubscriptionError, match=problem):
        app.read_models.rebuild("journal")
    app.read_models.rebuild("journal", partial=True)
