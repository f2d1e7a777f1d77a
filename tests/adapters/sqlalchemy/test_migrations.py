"""A revision that creates and upgrades the tables leaves nothing for autogenerate to do."""

import pytest
import sqlalchemy as sa
from alembic import command
from alembic.migration import MigrationContext
from alembic.operations import Operations

import pragmatic_ddd_sqlalchemy as library
from pragmatic_ddd_sqlalchemy.migrations import create_tables, drop_tables
from tests.adapters.sqlalchemy.test_autogenerate import Project, check_cycle, database, live_ddl
from tests.support.databases import EVERY_DATABASE, is_mysql
from tests.support.sqlalchemy.tables import every_table

_NAMING = {
    "ix": "ix_%(column_0_label)s",
    "uq": "uq_%(table_name)s_%(column_0_name)s",
    "ck": "ck_%(table_name)s_%(constraint_name)s",
    "pk": "pk_%(table_name)s",
}
_REVISION = """
from pragmatic_ddd_sqlalchemy.migrations import create_tables, drop_tables, upgrade_to_format_10

revision = "first"
down_revision = None


def upgrade():
    create_tables(*{names!r}, schema={schema!r})
    if "durable_timer" in {names!r}:
        upgrade_to_format_10(schema={schema!r})


def downgrade():
    drop_tables(*{names!r}, schema={schema!r})
"""


def write_revision(project, metadata):
    names = [table.name for table in metadata.tables.values()]
    text = _REVISION.format(names=names, schema=metadata.schema)
    (project.folder / "versions" / "first.py").write_text(text)


@pytest.fixture
def connection():
    engine = sa.create_engine("sqlite://")
    with engine.connect() as connection, Operations.context(MigrationContext.configure(connection)):
        yield connection
    engine.dispose()


@pytest.mark.parametrize("name", EVERY_DATABASE)
@pytest.mark.parametrize("customized", [pytest.param(False, marks=pytest.mark.slow), True])
def test_the_revision_creates_the_same_tables_as_create_all(name, customized, tmp_path):
    metadata = every_table(naming_convention=_NAMING if customized else None)
    project = Project(tmp_path, metadata, compare_server_default=True, render_as_batch=customized)
    write_revision(project, metadata)
    mariadb_url = not customized and name == "mariadb" and not is_mysql()

    with database(name, tmp_path, "mariadb+pymysql" if mariadb_url else None) as engine:
        check_cycle(project, engine, metadata)


@pytest.mark.service("postgresql")
def test_the_revision_may_name_a_schema_and_run_on_an_async_engine(tmp_path):
    metadata = every_table(schema="shop")
    project = Project(tmp_path, metadata, "async", include_schemas=True)
    write_revision(project, metadata)
    with database("postgresql", tmp_path) as engine:
        with engine.begin() as connection:
            connection.execute(sa.schema.CreateSchema("shop"))

        check_cycle(project, engine, metadata, engine.url.set(drivername="postgresql+asyncpg"))


def test_of_several_targets_the_one_with_the_table_names_its_constraints(tmp_path):
    metadata = sa.MetaData(naming_convention=_NAMING)
    library.inbox_table(metadata)
    project = Project(tmp_path, [sa.MetaData(), metadata])
    write_revision(project, metadata)
    with database("sqlite", tmp_path) as engine:
        command.upgrade(project.on(engine.url), "head")

        command.check(project.config)
        assert "pk_inbox_message" in str(live_ddl(engine))


def test_only_the_named_tables_are_created_and_dropped(connection):
    create_tables("durable_timer", "outbox_archive")
    drop_tables("outbox_archive")

    assert sa.inspect(connection).get_table_names() == ["durable_timer"]


@pytest.mark.parametrize(
    ("names", "error", "message"),
    [
        ((), ValueError, "no table name was given"),
        (("inbox_message", "orders"), ValueError, "unknown table 'orders': .* outbox_message"),
        (("inbox_message", "inbox_message"), ValueError, "more than once"),
        ((["inbox_message"],), TypeError, "unpack a list"),
    ],
)
def test_invalid_names_change_nothing(connection, names, error, message):
    with pytest.raises(error, match=message):
        create_tables(*names)
    assert sa.inspect(connection).get_table_names() == []

    create_tables("inbox_message")
    with pytest.raises(error, match=message):
        drop_tables(*names)
    assert sa.inspect(connection).get_table_names() == ["inbox_message"]
