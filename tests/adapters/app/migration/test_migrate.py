"""A new database needs no migration, however its tables were created and first used."""

import datetime as dt
import json

import pytest
import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd_app import Application, enqueue
from pragmatic_ddd_app.wiring.format_record import FormatRecord
from pragmatic_ddd_cli.commands import execute
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.migrations import create_tables, upgrade_to_format_10
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT


class Paid(DomainEvent, name="migrate.paid"): ...


class Mail(Job, name="migrate.mail"): ...


APP = None


@pytest.fixture
def engine(tmp_path):
    return sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)


def service(engine, handled, name="shop", metadata=None, **options: object):
    metadata = sa.MetaData() if metadata is None else metadata
    app = Application.service(name, engine, metadata=metadata, events=[Paid, Mail], **options)

    @app.subscriber("ledger")
    def book(event: Paid):
        handled.append(event.aggregate_id)

    @app.subscriber("mail")
    def mail(job: Mail):
        handled.append(job.aggregate_id)

    return app


def write(app):
    with app.session() as session, session.begin():
        recorder = app.outbox.recorder(session)
        recorder.record("order", "event", Paid(aggregate_id="event"))
        later = Paid(aggregate_id="timer")
        recorder.schedule_event("order", "timer", later, name="later", after=dt.timedelta(days=1))
        enqueue(session, Mail(aggregate_id="job"))


def by_create_all(app, _capsys):
    app.store.table.metadata.create_all(app.engine)


def by_alembic(app, _capsys):
    with app.engine.begin() as opened, Operations.context(MigrationContext.configure(opened)):
        create_tables("outbox_message", "durable_subscription", "durable_timer")
        upgrade_to_format_10()


def by_printed_sql(app, capsys):
    assert execute(["schema", "--dialect", "sqlite", "--durable", "--json"]) == 0
    with app.engine.begin() as connection:
        for statement in json.loads(capsys.readouterr().out)["statements"]:
            connection.exec_driver_sql(statement)


def by_schema_command(app, _capsys):
    assert execute(["schema", "--create", "--durable", "--database", str(app.engine.url)]) == 0


def by_migrate(app, _capsys):
    app.migrate()


@pytest.mark.parametrize(
    "create", [by_create_all, by_alembic, by_printed_sql, by_schema_command, by_migrate]
)
def test_a_new_database_starts_although_a_writer_came_first(engine, create, capsys):
    handled = []
    create(service(engine, []), capsys)
    write(service(engine, [], roles=[]))

    for _ in range(2):  # the second start finds sent rows and deliveries
        with service(engine, handled) as app:
            assert app.wait_until_idle()

    assert sorted(handled) == ["event", "job"]


def test_rows_that_wait_for_a_connector_are_not_earlier_data(engine):
    app = service(engine, [], roles=[])
    by_create_all(app, None)
    write(app)
    record = FormatRecord(app._wiring, "shop")

    with engine.begin() as connection:
        connection.execute(app.store.table.update().values(status="SENT", sent_at=UNCONFIRMED_AT))
        assert not record.needs_migration(connection)

        connection.execute(app.store.table.update().values(receipt="confirmed"))
        assert record.needs_migration(connection)


def test_rows_that_a_relay_of_this_format_has_sent_are_not_earlier_data(engine):
    app = service(engine, [], roles=[])
    by_create_all(app, None)
    write(app)

    with InMemoryEventManager(app._wiring.messaging.serializer) as manager:
        OutboxRelay(store=app.store, publisher=manager).run_once()

    with engine.connect() as connection:
        assert connection.scalars(sa.select(app.store.table.c.receipt)).first() is not None
        assert not FormatRecord(app._wiring, "shop").needs_migration(connection)


def test_a_second_service_joins_a_database_that_is_in_use(engine):
    first = service(engine, [])
    by_create_all(first, None)
    with first:
        write(first)
        assert first.wait_until_idle()
    metadata, handled = sa.MetaData(), []
    store = SqlAlchemyOutboxStore(engine, outbox_table(metadata, "depot_outbox"))
    second = service(engine, handled, "depot", metadata, store=store)
    metadata.create_all(engine)

    with second:
        write(second)
        assert second.wait_until_idle()

    assert sorted(handled) == ["event", "job"]


def test_the_command_migrates_the_application(engine, monkeypatch, capsys):
    monkeypatch.setitem(globals(), "APP", service(engine, []))

    assert execute(["migrate", "--app", f"{__name__}:APP"]) == 0

    assert capsys.readouterr().out == "the database has stored format 10\n"
    with engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT * FROM outbox_format").all()
    assert rows == [("outbox_message", 10)]


def test_one_topic_is_not_taken_for_a_list(engine):
    with pytest.raises(TypeError, match="drop_topics must be a list"):
        service(engine, []).migrate(drop_topics="orders")
