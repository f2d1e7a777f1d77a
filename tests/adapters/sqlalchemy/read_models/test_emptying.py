"""A rebuild empties all of a read model's tables, and no others."""

import sqlite3
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.read_models.emptying import delete_rows, empty_tables
from tests.adapters.sqlalchemy.read_models.journal import (
    TABLES,
    Note,
    a_loader,
    add_note,
    run,
    service,
    store_live,
)
from tests.adapters.sqlalchemy.read_models.test_declaring import unstarted
from tests.support.durable.service import (
    Step,
    change,
    notes,
    on_every_database,
    on_postgresql,
    on_servers,
    rows,
)


@pytest.fixture
def metadata(database):
    def enforce_foreign_keys(connection, *_):
        if isinstance(connection, sqlite3.Connection):
            connection.execute("PRAGMA foreign_keys = ON")

    metadata = sa.MetaData()
    sa.event.listen(sa.Pool, "checkout", enforce_foreign_keys)
    yield metadata
    sa.event.remove(sa.Pool, "checkout", enforce_foreign_keys)
    metadata.drop_all(database)


@pytest.fixture
def other_schema(database, metadata):
    name = f"other_{uuid.uuid4().hex[:12]}"
    with database.begin() as connection:
        connection.execute(sa.schema.CreateSchema(name))
    yield name
    with database.begin() as connection:
        metadata.drop_all(connection)
        connection.execute(sa.schema.DropSchema(name))
    metadata.clear()


def a_table(name, metadata, *columns, schema=None):
    id_column = sa.Column("id", sa.Integer, primary_key=True, autoincrement=False)
    return sa.Table(name, metadata, id_column, *columns, schema=schema)


@on_every_database
def test_rows_that_refer_to_each_other_are_deleted(database, new_engine, transactions, metadata):
    folders = a_table(
        "folders",
        metadata,
        sa.Column("parent", sa.ForeignKey("folders.id")),
        sa.Column("newest", sa.ForeignKey("files.id", use_alter=True, name="newest_file")),
        sa.CheckConstraint("id = 1 OR parent IS NOT NULL"),
    )
    files = a_table(
        "files", metadata, sa.Column("folder", sa.ForeignKey("folders.id"), nullable=False)
    )
    metadata.create_all(database)
    with database.begin() as connection:
        connection.execute(sa.insert(folders), [{"id": 1, "parent": None}, {"id": 2, "parent": 1}])
        connection.execute(sa.insert(files).values(id=1, folder=2))
    change(database, folders, newest=1)
    app = service(new_engine(), handler=None)
    app.read_model("journal", tables=[folders, files])(add_note)
    store_live(app)
    app.read_models.rebuild("journal", partial=True)

    assert a_loader(app, transactions).run()

    assert rows(database, "SELECT id FROM folders UNION SELECT id FROM files") == []


@on_every_database
def test_foreign_keys_are_enforced_again_after_the_deletes(database, metadata):
    folders = a_table("folders", metadata, sa.Column("parent", sa.ForeignKey("folders.id")))
    metadata.create_all(database)

    with database.connect() as connection:
        delete_rows([folders], connection)

        with pytest.raises(sa.exc.IntegrityError):
            connection.execute(sa.insert(folders).values(id=1, parent=7))


@on_every_database
def test_foreign_key_that_only_the_database_knows_is_refused(database, app, transactions, metadata):
    store_live(app)
    app.read_models.rebuild("journal")
    note_id = sa.Column("note_id", sa.ForeignKey(Note.__table__.c.id, ondelete="CASCADE"))
    a_table("comments", metadata, note_id).create(database)

    with pytest.raises(SubscriptionError, match="comments has a foreign key"):
        a_loader(app, transactions).run()
    with pytest.raises(SubscriptionError, match="comments has a foreign key"):
        app.read_models.rebuild("journal", dry_run=True)


@on_servers
def test_foreign_key_from_a_namesake_in_another_schema_is_refused(database, metadata, other_schema):
    report = a_table("orders", metadata, schema=other_schema)
    report_id = sa.Column("report_id", sa.ForeignKey(report.c.id, ondelete="CASCADE"))
    orders = a_table("orders", metadata, report_id)
    metadata.create_all(database)
    with database.begin() as connection:
        connection.execute(sa.insert(report).values(id=1))
        connection.execute(sa.insert(orders).values(id=7, report_id=1))

    with (
        database.begin() as connection,
        pytest.raises(SubscriptionError, match="orders has a foreign key"),
    ):
        empty_tables([report], connection)
    assert rows(database, "SELECT id FROM orders") == [(7,)]

    with database.begin() as connection:
        empty_tables([report, orders], connection)
    assert rows(database, "SELECT id FROM orders") == []


@pytest.mark.parametrize("default_schema", [None, "shop"])
def test_foreign_key_without_a_schema_protects_only_the_default_schema(default_schema):
    metadata = sa.MetaData(schema=default_schema)
    orders = a_table("orders", metadata)
    a_table("lines", metadata, sa.Column("order_id", sa.ForeignKey("orders.id")))
    report = a_table("orders", metadata, schema="reports")
    app = unstarted()

    app.read_model("report", tables=[report])(add_note)

    with pytest.raises(SubscriptionError, match="lines has a foreign key"):
        app.read_model("orders", tables=[orders])(add_note)


@pytest.mark.parametrize(
    ("name", "problem"), [("outbox_archive", "belongs to the library"), ("notes", "rows of")]
)
def test_second_definition_of_a_protected_table_is_rejected(name, problem):
    app = unstarted()
    app.read_model("journal", tables=[Note])(add_note)

    with pytest.raises(SubscriptionError, match=problem):
        app.read_model("copy", tables=[a_table(name, sa.MetaData())])(add_note)


@on_every_database
@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("orders", "belongs to the aggregate"),
        ("outbox_archive", "belongs to the library"),
        ("notes", "would delete the rows of"),
    ],
)
def test_naming_the_default_schema_does_not_expose_a_protected_table(
    database, new_engine, name, problem
):
    class Shop(orm.DeclarativeBase):
        pass

    class Order(Shop, AggregateRoot, name=f"order-{uuid.uuid4().hex}"):
        __table__ = a_table("orders", Shop.metadata)

    alias = a_table(name, Order.metadata, schema=sa.inspect(database).default_schema_name)
    app = service(new_engine())
    app.read_model("copy", tables=[alias])(add_note)

    with pytest.raises(SubscriptionError, match=problem):
        app.read_models.rebuild("copy")


@on_servers
def test_handler_cannot_change_a_namesake_in_another_schema(
    database, new_engine, metadata, other_schema
):
    report = a_table("notes", metadata, schema=other_schema)
    metadata.create_all(database)
    app = service(new_engine(), handler=None)
    app.read_model("journal", tables=[report], retry=Retry(attempts=1))(add_note)

    run(app, "a1")

    assert notes(database) == []
    [(error,)] = rows(database, "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'")
    assert "changes table notes" in error


@on_every_database
def test_handler_may_name_the_default_schema_of_its_table(database, new_engine):
    alias = sa.table("notes", sa.column("label"), schema=sa.inspect(database).default_schema_name)

    def handle(event: Step, session: orm.Session) -> None:
        session.execute(sa.insert(alias).values(label=event.label))

    run(service(new_engine(), handle), "a1")

    assert notes(database) == ["a1"]


@on_postgresql
def test_protected_table_is_found_later_in_the_search_path(database, new_engine, other_schema):
    schema = sa.inspect(database).default_schema_name
    app = service(new_engine(connect_args={"options": f"-csearch_path={other_schema},{schema}"}))
    app.read_model("copy", tables=[a_table("notes", sa.MetaData(), schema=schema)])(add_note)

    with pytest.raises(SubscriptionError, match="would delete the rows of"):
        app.read_models.rebuild("copy")


@on_postgresql
@pytest.mark.parametrize("route", ["search_path", "schema_translate_map"])
def test_handler_may_omit_the_schema_of_its_table(
    database, new_engine, metadata, other_schema, route
):
    sums = a_table("sums", metadata, schema=other_schema)
    metadata.create_all(database)
    insert = sa.insert(a_table("sums", sa.MetaData())).values(id=1)
    search_path = sa.inspect(database).default_schema_name
    if route == "search_path":
        search_path += f",{other_schema}"
    else:
        insert = insert.execution_options(schema_translate_map={None: other_schema})
    engine = new_engine(connect_args={"options": f"-csearch_path={search_path}"})
    app = service(engine, handler=None)

    @app.read_model("journal", tables=[sums], retry=Retry(attempts=1))
    def add(_event: Step, session: orm.Session) -> None:
        session.execute(insert)

    run(app, "a1")

    assert rows(database, f"SELECT id FROM {sums.fullname}") == [(1,)]


def test_invalid_read_model_does_not_block_the_load_of_another(app, transactions):
    alias = a_table("outbox_archive", sa.MetaData(), schema="main")
    app.read_model("copy", tables=[alias])(add_note)
    store_live(app, "a1")

    assert a_loader(app, transactions).run()


def test_load_keeps_the_deliveries_of_a_namesake_in_another_group(database, app):
    store_live(app, "a1")
    deliveries = TABLES.deliveries
    is_mail = deliveries.c.subscriber == "mail"
    change(database, deliveries, is_mail, consumer_group="other", subscriber="journal")

    run(app)

    assert rows(database, "SELECT 1 FROM durable_delivery WHERE consumer_group = 'other'") == [(1,)]
