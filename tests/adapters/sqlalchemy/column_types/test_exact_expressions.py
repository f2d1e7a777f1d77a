"""On SQLite, a function, a CASE or a CAST of an exact decimal is either right or rejected."""

from decimal import Decimal

import pytest
import sqlalchemy as sa
from sqlalchemy import func, orm

from pragmatic_ddd_sqlalchemy import ExactDecimalType, create_sqlite_engine
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError

AMOUNT = ExactDecimalType(12, 2)


class Price(sa.TypeDecorator):
    impl = AMOUNT
    cache_ok = True


invoices = sa.Table(
    "invoices",
    sa.MetaData(),
    sa.Column("total", AMOUNT),
    sa.Column("discount", AMOUNT),
    sa.Column("price", Price),
    sa.Column("rate", ExactDecimalType(12, 4)),
    sa.Column("points", ExactDecimalType(12, 0)),
    sa.Column("quantity", sa.Integer),
)
total, discount, price, rate, points, quantity = invoices.c


@pytest.fixture
def connection(tmp_path):
    engine = create_sqlite_engine(tmp_path / "invoices.db")
    with engine.begin() as connection:
        invoices.create(connection)
        connection.execute(invoices.insert().values(total=Decimal("12.50"), points=7, quantity=3))
        yield connection
    engine.dispose()


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        (func.coalesce(discount, 20), "20"),
        (func.coalesce(price, 20), "20"),
        (func.coalesce(func.sum(discount), 0), "0"),
        (func.coalesce(discount, Decimal("0.29")), "0.29"),
        (func.coalesce(discount, None, total), "12.50"),
        (func.coalesce(discount, sa.literal(20, AMOUNT)), "20"),
        (func.max(total, 20), "20"),
        (func.min(total, 20), "12.50"),
        (func.abs(-total, type_=AMOUNT), "12.50"),
        (func.nullif(total, 1250, type_=AMOUNT), "12.50"),
        (func.lag(total, 1, 20, type_=AMOUNT).over(), "20"),
        (func.sum(total).filter(quantity > 0), "12.50"),
        (sa.case((quantity > 5, total), else_=20), "20"),
        (sa.case((quantity > 0, total)), "12.50"),
        (sa.case((quantity > 0, sa.literal(20, AMOUNT)), else_=total), "20"),
        (sa.case((total > 12, 1), else_=0), "1"),
        (sa.case({Decimal("12.50"): 1}, value=total, else_=0), "1"),
        (sa.cast(total, ExactDecimalType(18, 2)), "12.50"),
        (sa.cast(20, AMOUNT), "20"),
        (func.count(total), "1"),
        (func.avg(points), "7"),
        (func.avg(sa.type_coerce(total, sa.BigInteger)) / 100, "12.50"),
        (sa.type_coerce(func.avg(total), sa.Float) / 100, "12.50"),
        (sa.type_coerce(func.abs(total), AMOUNT), "12.50"),
    ],
)
def test_an_expression_returns_the_amount(connection, expression, expected):
    assert connection.scalar(sa.select(expression).select_from(invoices)) == Decimal(expected)


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        (func.avg(total), "compute in Python"),
        (func.avg(price), "compute in Python"),
        (func.round(total), "compute in Python"),
        (func.round(total, 1, type_=AMOUNT), "compute in Python"),
        (func.group_concat(total), "compute in Python"),
        (func.abs(total), r"type_=column.type to abs\(\)"),
        (func.nullif(total, 0), "type_="),
        (func.lag(total).over(), "type_="),
        (func.max(0, total), "type_="),
        (func.coalesce(discount, quantity), "same scale"),
        (func.coalesce(rate, total), "same scale"),
        (sa.case((quantity > 5, 0), else_=total), r"sa.literal\(0, column.type\)"),
        (sa.case((quantity > 5, total), else_=quantity), "same scale"),
        (sa.cast(total, sa.Numeric), "would not rescale"),
        (sa.cast(total, sa.String), "would not rescale"),
        (sa.cast(total, rate.type), "would not rescale"),
        (sa.cast(quantity, AMOUNT), "would not rescale"),
    ],
)
def test_an_expression_with_a_wrong_result_is_rejected(connection, expression, advice):
    with pytest.raises(ColumnValueError, match=advice):
        connection.scalar(sa.select(expression))


def test_a_cached_statement_uses_its_own_constants(connection):
    for default in (0, 20, 30):
        either = sa.case((quantity > 5, total), else_=default + 1)
        query = sa.select(func.coalesce(discount, default), either).group_by(either)

        assert connection.execute(query).one() == (default, default + 1)


def test_an_update_stores_a_constant_as_an_amount(connection):
    connection.execute(invoices.update().values(discount=func.coalesce(discount, 20)))

    assert connection.scalar(sa.select(discount)) == 20


@pytest.mark.parametrize("statement", [invoices.update(), invoices.insert()])
@pytest.mark.parametrize(
    "values",
    [
        {"total": sa.case((sa.true(), 7), else_=8)},
        {"total": sa.case((sa.true(), Decimal(7)), else_=Decimal(8))},
        {"total": sa.literal(7)},
        {price: sa.select(func.max(quantity)).scalar_subquery()},
        {"rate": sa.select(func.max(total)).scalar_subquery()},
        {"quantity": sa.select(func.max(total)).scalar_subquery()},
    ],
)
def test_an_assignment_of_another_scale_is_rejected(connection, statement, values):
    with pytest.raises(ColumnValueError, match="would be stored without rescaling"):
        connection.execute(statement.values(values))


@pytest.mark.parametrize(
    "value",
    [
        7,
        sa.literal(7, AMOUNT),
        sa.case((quantity > 0, sa.literal(7, AMOUNT)), else_=8),
        total - Decimal("5.50"),
        sa.type_coerce(points * 100, AMOUNT),
    ],
)
def test_an_assignment_of_the_same_scale_is_stored(connection, value):
    connection.execute(invoices.update().values(price=value, quantity=points))

    assert connection.execute(sa.select(price, quantity)).one() == (7, 7)


def test_a_mapped_attribute_is_not_assigned_another_scale(connection):
    class Invoice:
        pass

    registry = orm.registry()
    registry.map_imperatively(Invoice, invoices, primary_key=[quantity], properties={"due": total})

    with orm.Session(connection) as session:
        with pytest.raises(ColumnValueError, match="would be stored without rescaling"):
            session.execute(sa.update(Invoice).values(due=Invoice.quantity))
        session.get_one(Invoice, 3).due = Invoice.quantity
        with pytest.raises(ColumnValueError, match="would be stored without rescaling"):
            session.flush()
    registry.dispose()


def test_a_column_of_a_function_is_found_in_its_row(connection):
    amount = func.coalesce(discount, 20)

    assert connection.execute(sa.select(amount)).mappings().one()[amount] == 20
