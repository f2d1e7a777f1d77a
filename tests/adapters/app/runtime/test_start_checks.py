"""A start checks its tables together, and reports what a check of each would."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, outbox_table
from tests.support.durable.service import an_app, on_postgresql


@on_postgresql
def test_the_columns_of_all_tables_are_read_in_one_query(new_engine):
    engine = new_engine()
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    with an_app(engine, roles="write"):
        assert sum("format_type(pg_catalog.pg_attribute" in sql for sql in statements) == 1


@pytest.fixture
def sqlite(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    yield engine
    engine.dispose()


def test_an_invalid_table_is_reported_before_a_later_one_that_is_missing(sqlite):
    metadata = sa.MetaData()
    app = Application.service("shop", sqlite, metadata=metadata)
    metadata.tables["outbox_message"].create(sqlite)
    with sqlite.begin() as connection:
        connection.exec_driver_sql("DROP INDEX outbox_message_due")

    with pytest.raises(OutboxSchemaError, match="missing index outbox_message_due"):
        app.start()


def test_a_subclass_of_the_store_can_replace_the_validation(sqlite):
    class StrictStore(SqlAlchemyOutboxStore):
        def validate_schema(self, table=None):
            raise OutboxSchemaError([f"{table.name} is not partitioned"])

    store = StrictStore(sqlite, outbox_table(sa.MetaData()))

    with pytest.raises(OutboxSchemaError, match="outbox_message is not partitioned"):
        Application.service("shop", sqlite, metadata=store.table.metadata, store=store).start()


def test_a_proxy_of_the_store_validates_its_tables(sqlite):
    store = SqlAlchemyOutboxStore(sqlite, outbox_table(sa.MetaData()))

    class Proxy:
        __class__ = SqlAlchemyOutboxStore

        def __getattr__(self, name):
            return getattr(store, name)

    with pytest.raises(OutboxSchemaError, match="outbox_message"):
        Application.service("shop", sqlite, metadata=store.table.metadata, store=Proxy()).start()
