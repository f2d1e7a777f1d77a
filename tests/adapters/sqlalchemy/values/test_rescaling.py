"""Autogenerate warns when a SQLite column becomes an ``ExactDecimalType``."""

import re
from decimal import Decimal

import pytest
import sqlalchemy as sa
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations

from pragmatic_ddd_sqlalchemy import ExactDecimalType
from tests.adapters.sqlalchemy.values.channels import an_engine
from tests.support.durable.service import on_servers
from tests.support.warning_codes import warning_codes

EXACT = ExactDecimalType(12, 2)


def orders(column_type):
    return sa.Table("order", sa.MetaData(), sa.Column("total", column_type))


def compare(connection, before, after):
    orders(before).create(connection)
    context = MigrationContext.configure(connection)
    produce_migrations(context, orders(after).metadata)
    return Operations(context)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (sa.Numeric(12, 2), EXACT),
        (sa.Float, EXACT),
        (sa.Text, sa.Numeric().with_variant(EXACT, "sqlite")),
    ],
)
def test_the_statement_in_the_warning_preserves_the_amounts(before, after, caplog):
    with an_engine() as engine, engine.begin() as connection:
        operations = compare(connection, before, after)
        connection.exec_driver_sql('INSERT INTO "order" VALUES (100), (-0.29), (NULL)')
        assert warning_codes(caplog) == ["unscaled-amounts"]

        operations.execute(re.search(r"op\.execute\('(.*)'\)", caplog.text)[1])
        with operations.batch_alter_table("order") as batch:
            batch.alter_column("total", type_=after)

        assert connection.scalars(orders(after).select()).all() == [100, Decimal("-0.29"), None]


@pytest.mark.parametrize(
    ("before", "after"), [(EXACT, EXACT), (sa.Integer, ExactDecimalType(12, 0))]
)
def test_a_column_that_needs_no_rescaling_does_not_warn(before, after, caplog):
    with an_engine() as engine, engine.begin() as connection:
        compare(connection, before, after)

    assert warning_codes(caplog) == []


@on_servers
def test_a_database_with_exact_decimals_does_not_warn(database, caplog):
    with database.begin() as connection:
        compare(connection, sa.Numeric(12, 2), EXACT)

    assert warning_codes(caplog) == []
