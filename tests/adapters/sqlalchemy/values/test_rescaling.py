"""Autogenerate rescales the amounts of a SQLite column that becomes an ``ExactDecimalType``."""

import textwrap
from decimal import Decimal

import pytest
import sqlalchemy as sa
from alembic.autogenerate import produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations

import pragmatic_ddd_sqlalchemy.column_types
from pragmatic_ddd_sqlalchemy import ExactDecimalType, create_sqlite_engine
from tests.support.durable.service import on_servers

EXACT = ExactDecimalType(12, 2)


@pytest.fixture
def connection(tmp_path):
    engine = create_sqlite_engine(tmp_path / "orders.db")
    with engine.begin() as connection:
        yield connection
    engine.dispose()


def orders(column_type):
    return sa.Table("order", sa.MetaData(), sa.Column("total", column_type))


def compare(connection, before, after, **options):
    orders(before).create(connection)
    context = MigrationContext.configure(connection, opts=options)
    return produce_migrations(context, orders(after).metadata)


def run(connection, operations):
    """Run the code that a revision would contain."""
    context = MigrationContext.configure(connection)
    code = render_python_code(operations, render_as_batch=True, migration_context=context)
    names = {
        "op": Operations(context),
        "sa": sa,
        "pragmatic_ddd_sqlalchemy": pragmatic_ddd_sqlalchemy,
    }
    exec(textwrap.dedent(f"    {code}"), names)


def totals(connection, column_type):
    found = connection.scalars(orders(column_type).select())
    return [None if total is None else Decimal(str(total)) for total in found]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (sa.Numeric(12, 2), EXACT),
        (sa.Float, EXACT),
        (sa.Text, sa.Numeric().with_variant(EXACT, "sqlite")),
    ],
)
def test_the_revision_preserves_the_amounts_in_both_directions(connection, before, after):
    revision = compare(connection, before, after)
    connection.exec_driver_sql('INSERT INTO "order" VALUES (100), (-0.29), (NULL)')

    run(connection, revision.upgrade_ops)
    assert totals(connection, after) == [100, Decimal("-0.29"), None]

    run(connection, revision.downgrade_ops)
    assert totals(connection, before) == [100, Decimal("-0.29"), None]


def test_operations_that_run_without_a_revision_preserve_the_amounts(connection):
    (changes,) = compare(connection, sa.Integer, EXACT).upgrade_ops.ops
    connection.exec_driver_sql('INSERT INTO "order" VALUES (100)')

    with Operations(MigrationContext.configure(connection)).batch_alter_table("order") as batch:
        for change in changes.ops:
            batch.invoke(change)

    assert totals(connection, EXACT) == [100]


@pytest.mark.parametrize(
    ("before", "after", "options"),
    [
        (EXACT, EXACT, {}),
        (sa.Integer, ExactDecimalType(12, 0), {}),
        (sa.Numeric(12, 2), EXACT, {"compare_type": False}),
    ],
)
def test_a_column_that_keeps_its_scale_is_not_rescaled(connection, before, after, options):
    revision = compare(connection, before, after, **options)

    assert "UPDATE" not in render_python_code(revision.upgrade_ops)


@on_servers
def test_a_database_with_exact_decimals_needs_no_rescaling(database):
    with database.begin() as connection:
        revision = compare(connection, sa.Float, EXACT)

    assert "UPDATE" not in render_python_code(revision.upgrade_ops)
