"""``define_tables`` adds the library's tables, and autogenerate keeps them without it."""

import logging

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

import pragmatic_ddd_sqlalchemy as library
from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_app import Application, DomainEvent
from pragmatic_ddd_sqlalchemy.table_catalog import all_tables
from tests.adapters.sqlalchemy.test_autogenerate import Project, a_metadata, check_tables, database
from tests.support.databases import EVERY_DATABASE
from tests.support.script import run_program

_PREFIXES = {"ix": "ix_%(constraint_name)s", "uq": "uq_%(constraint_name)s"}


class Paid(DomainEvent, name="catalog.paid"):
    pass


def differences(engine, metadata, **options):
    with engine.connect() as connection:
        found = compare_metadata(MigrationContext.configure(connection, opts=options), metadata)
    return sorted((change[0], change[-1].name) for change in found)


@pytest.mark.parametrize("name", EVERY_DATABASE)
def test_autogenerate_drops_only_the_users_tables(name, tmp_path, caplog):
    metadata = all_tables(None)["outbox_message"].metadata
    library.outbox_table(metadata, "events").append_column(sa.Column("tenant", sa.Integer))
    library.outbox_archive_table(metadata, "history")
    library.inbox_table(metadata, "handled")
    sa.Table("durable_goods", metadata, sa.Column("id", sa.Integer, index=True))
    with database(name, tmp_path) as engine, caplog.at_level(logging.INFO, "alembic"):
        metadata.create_all(engine)

        assert differences(engine, sa.MetaData()) == [
            ("remove_index", "ix_durable_goods_id"),
            ("remove_table", "durable_goods"),
        ]
    assert caplog.text.count("drop_tables") == len(metadata.tables) - 1
    assert "drop_tables('outbox_archive')" in caplog.text
    assert "op.drop_table('history')" in caplog.text


def test_a_users_table_with_the_name_of_a_library_table_is_dropped(tmp_path):
    table = sa.Table("outbox_message", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    with database("sqlite", tmp_path) as engine:
        table.create(engine)

        assert differences(engine, sa.MetaData()) == [("remove_table", "outbox_message")]


@pytest.mark.service("postgresql")
def test_tables_in_another_schema_are_kept(tmp_path, caplog):
    metadata = sa.MetaData(schema="shop")
    library.define_tables(metadata)
    with database("postgresql", tmp_path) as engine, caplog.at_level(logging.INFO, "alembic"):
        with engine.begin() as connection:
            connection.execute(sa.schema.CreateSchema("shop"))
        metadata.create_all(engine)

        assert differences(engine, sa.MetaData(), include_schemas=True) == []
    assert "drop_tables('durable_queue', schema='shop')" in caplog.text


@pytest.mark.parametrize("name", EVERY_DATABASE)
def test_a_partial_model_drops_only_the_users_indexes(name, tmp_path):
    outbox = library.outbox_table(sa.MetaData(), "events")
    sa.Index("events_by_attempts", outbox.c.attempts)
    model = sa.Table("events", sa.MetaData(), sa.Column("attempts", sa.Integer, nullable=False))
    with database(name, tmp_path) as engine:
        outbox.create(engine)

        assert differences(engine, model.metadata) == [("remove_index", "events_by_attempts")]


@pytest.mark.extended
def test_tables_are_kept_if_alembic_is_imported_last():
    done = run_program("tests.adapters.sqlalchemy.programs.table_catalog:import_alembic_last")

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", EVERY_DATABASE)
def test_a_naming_convention_may_use_the_constraint_name(name, tmp_path):
    metadata = a_metadata(naming_convention=_PREFIXES)
    with database(name, tmp_path) as engine:
        metadata.create_all(engine)

        check_tables(engine, metadata)
        assert differences(engine, metadata) == []


@pytest.mark.parametrize("name", EVERY_DATABASE)
def test_index_names_of_earlier_releases_change_only_if_they_must(name, tmp_path):
    outbox = library.outbox_table(sa.MetaData(naming_convention=_PREFIXES))
    with database(name, tmp_path) as engine:
        with engine.begin() as connection:
            for statement in library.ddl(engine.name):
                old = statement.replace("INDEX outbox", "INDEX ix_outbox")
                old = old.replace("outbox_message_message_id", "uq_outbox_message_message_id")
                connection.exec_driver_sql(old)
        library.outbox_destination_table(outbox.metadata).create(engine)
        assert bool(differences(engine, outbox.metadata)) is (name != "postgresql")

        Project(tmp_path, outbox.metadata).migrate(engine.url)

        library.validate_schema(engine, outbox)


def test_define_tables_adds_the_tables_of_an_application(tmp_path):
    early = sa.MetaData()
    late = sa.MetaData()
    library.define_tables(early, optional=["outbox_archive"])
    with database("sqlite", tmp_path) as engine:
        early.create_all(engine)
        for metadata in (early, late):
            Application.service("shop", engine, metadata=metadata, events=[Paid], archive=True)

            assert differences(engine, metadata) == []
    assert early.tables.keys() == late.tables.keys()


def test_define_tables_rejects_invalid_arguments():
    metadata = sa.MetaData()
    with pytest.raises(TypeError, match="metadata"):
        library.define_tables(object())
    with pytest.raises(TypeError, match="a list of table names, got 'outbox_archive'"):
        library.define_tables(metadata, optional="outbox_archive")
    with pytest.raises(ValueError, match=r"'archive': expected one of .*outbox_archive"):
        library.define_tables(metadata, optional=["archive"])
    assert not metadata.tables


def test_the_error_after_an_early_create_all_explains_the_order(tmp_path):
    metadata = sa.MetaData()
    with database("sqlite", tmp_path) as engine:
        metadata.create_all(engine)
        app = Application.service("shop", engine, metadata=metadata, events=[Paid])

        with pytest.raises(OutboxSchemaError, match=r"call create_all after Application"):
            app.start()
