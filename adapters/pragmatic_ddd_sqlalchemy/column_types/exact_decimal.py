"""A decimal column type that is exact on every database, including SQLite.

SQLAlchemy's ``Numeric`` becomes a float on SQLite. This type stores a scaled integer there, 1250
for 12.50, which compares, sorts and adds exactly. SQL that mixes scales would then give wrong
results, so it is rejected::

    price + fee, 3 * price    allowed: same scale, or an integer factor
    quantity + price          rejected

If the decimal is the first operand, its comparator rejects the expression when it is built.
Otherwise the other operand's type builds it, and ``ExactSqliteCompiler`` rejects it when the
statement is compiled.
"""

from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList, Grouping

from pragmatic_ddd.application.inputs.arguments import check_count, check_type
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError

_MAX_PRECISION = 65  # MySQL's limit; PostgreSQL allows more
_MAX_SCALE = 30  # MySQL 8's limit
_SQLITE_DIGITS = 18  # always fits into a 64-bit integer
_RESCALING_OPERATORS = frozenset(
    {operators.mul, operators.truediv, operators.floordiv, operators.mod}
)
_BOOLEAN_OPERATORS = frozenset({operators.and_, operators.or_})

_MULTI_VALUE_OPERATORS = frozenset(
    {
        operators.between_op,
        operators.not_between_op,
        operators.in_op,
        operators.not_in_op,
    }
)


class _Comparator(sa.types.TypeDecorator.Comparator[Decimal], sa.Numeric.Comparator[Decimal]):
    """Rejects operations that mix or change scales, which give wrong results on SQLite."""

    def operate(self, op: operators.OperatorType, *other: Any, **kwargs: Any) -> Any:  # noqa: ANN401  # SQLAlchemy's signature
        elements = [_element(operand) for operand in other]
        if op in _RESCALING_OPERATORS and not all(
            op is operators.mul and _is_integer(e) for e in elements
        ):
            raise ColumnValueError(
                "exact decimals",
                f"{op.__name__} in SQL would change the scale, and only multiplication by an "
                "integer is supported: compute in Python or, except on SQLite, use "
                "sa.cast(column, sa.Numeric)",
            )
        if op not in _RESCALING_OPERATORS:
            scale = cast("ExactDecimalType", self.type).scale  # no other type has this comparator
            for element in elements:
                _check_same_scale(op, element, scale)
        return super().operate(op, *other, **kwargs)

    reverse_operate = operate


class ExactDecimalType(sa.types.TypeDecorator[Decimal]):
    """Stores decimals exactly. Values with too many decimal places are rejected, not rounded.

    For an amount of money::

        total: orm.Mapped[Decimal] = orm.mapped_column(ExactDecimalType(12, 2))

    Values are read with the full scale: ``Decimal("12.5")`` becomes ``Decimal("12.50")``. Integers
    are also accepted. Sums are exact; compute averages in Python.

    Args:
        precision: The total number of digits, 1 to 65.
        scale: The number of decimal places, 0 to 30 and at most ``precision``.

    Raises:
        TypeError: An argument is not an integer.
        ValueError: An argument is out of range.

    Notes:
        The column is a ``BIGINT`` on SQLite, and ``NUMERIC(precision, scale)`` elsewhere.

        SQLite holds up to 18 digits, as a scaled integer that raw SQL sees without the decimal
        point. There, ``coalesce``, ``case``, and ``min`` or ``max`` with several arguments need
        operands of one scale, so write a constant as ``sa.literal(20, column.type)``.
    """

    impl = sa.Numeric
    cache_ok = True
    comparator_factory = _Comparator

    def __init__(self, precision: int, scale: int) -> None:
        check_count("precision", precision)
        check_type("scale", scale, int)
        if precision > _MAX_PRECISION:
            raise ValueError(f"precision must be at most {_MAX_PRECISION}, got {precision}")
        if not 0 <= scale <= min(precision, _MAX_SCALE):
            raise ValueError(f"scale must be from 0 to {min(precision, _MAX_SCALE)}, got {scale}")
        super().__init__(precision, scale)
        self.precision = precision
        self.scale = scale

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[Any]:
        return sa.BigInteger() if not columns_of(dialect).has_exact_decimals else self.impl_instance

    def process_bind_param(
        self, value: Decimal | int | None, dialect: sa.Dialect
    ) -> Decimal | int | None:
        if value is None:
            return None
        digits = self._scaled(value)
        if columns_of(dialect).has_exact_decimals:
            return self._unscaled(digits)
        if abs(digits) >= 10**_SQLITE_DIGITS:
            raise self._invalid(f"{value} exceeds SQLite's limit of {_SQLITE_DIGITS} digits")
        return digits

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Decimal | None:  # noqa: ANN401  # depends on the driver
        if value is None:
            return None
        if isinstance(value, int) and not columns_of(dialect).has_exact_decimals:
            return self._unscaled(value)
        if isinstance(value, float):
            raise self._invalid(f"expected an exact number, but read the float {value!r}")
        return Decimal(value)

    def literal_processor(self, dialect: sa.Dialect) -> Callable[[Any], str]:
        # The database would parse two forms as floats: the exponent that str() uses for tiny
        # values, and SQLite's scaled integer formatted with "f".
        form = "d" if not columns_of(dialect).has_exact_decimals else "f"
        return lambda value: format(self.process_bind_param(value, dialect), form)

    def coerce_compared_value(
        self,
        op: operators.OperatorType | None,
        value: Any,  # noqa: ANN401  # any operand
    ) -> sa.types.TypeEngine[Any]:
        """Bind an integer factor without scaling it."""
        return sa.BigInteger() if op in _RESCALING_OPERATORS else self

    def __repr__(self) -> str:
        """Return the constructor call for Alembic."""
        return f"ExactDecimalType({self.precision}, {self.scale})"

    def _scaled(self, value: Decimal | int) -> int:
        """Return the scaled integer, 1250 for 12.50, independently of the decimal context."""
        if isinstance(value, bool) or not isinstance(value, Decimal | int):
            raise self._invalid(f"expected a Decimal, got {type(value).__name__} {value!r:.60}")
        exact = Decimal(value)
        if not exact.is_finite():
            raise self._invalid(f"{exact} is not a finite number")
        sign, digits, exponent = exact.as_tuple()
        significant = "".join(map(str, digits)).lstrip("0")
        if not significant:
            return 0
        shift = int(exponent) + self.scale
        if len(significant) + shift > self.precision:
            raise self._invalid(f"{value} has more than {self.precision} digits")
        end = len(significant) + min(0, shift)
        if significant[max(0, end) :].strip("0"):
            raise self._invalid(
                f"{value} has more than {self.scale} decimal places: round it first"
            )
        scaled = int((significant[: max(0, end)] or "0") + "0" * shift)
        return -scaled if sign else scaled

    def _unscaled(self, digits: int) -> Decimal:
        return Decimal((digits < 0, tuple(map(int, str(abs(digits)))), -self.scale))

    def _invalid(self, reason: str) -> ColumnValueError:
        return ColumnValueError(f"decimals ({self.precision}, {self.scale})", reason)


class ExactSqliteCompiler(SQLiteCompiler):
    """A SQLite compiler that raises ``ColumnValueError`` for expressions with mixed scales."""

    def visit_binary(self, binary: "sa.BinaryExpression[Any]", *args: Any, **kwargs: Any) -> str:  # noqa: ANN401  # SQLAlchemy's signature
        """Check and compile an expression with two operands."""
        _check_scales(binary.operator, [binary.left, *_right_operands(binary)])
        sql: str = super().visit_binary(binary, *args, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def visit_expression_clauselist(
        self,
        clauselist: "ExpressionClauseList[Any]",
        **kwargs: Any,  # noqa: ANN401  # as above
    ) -> str:
        """Check and compile a sum or product with three or more operands."""
        _check_scales(clauselist.operator, clauselist.clauses)
        sql: str = super().visit_expression_clauselist(clauselist, **kwargs)  # type: ignore[no-untyped-call]
        return sql


def _check_scales(
    op: operators.OperatorType | None, operands: "Iterable[sa.ColumnElement[Any]]"
) -> None:
    """Reject an operation on an exact decimal and a number of a different scale, in any order.

    Raises:
        ColumnValueError: The result would be wrong on SQLite.
    """
    numbers = [operand for operand in operands if _is_number(operand.type)]
    scales = [number.type.scale for number in numbers if isinstance(number.type, ExactDecimalType)]
    if op is None or not scales or op in _BOOLEAN_OPERATORS:
        return
    if op is operators.mul and sum(not _is_integer(number) for number in numbers) == 1:
        return
    for number in numbers:
        _check_same_scale(op, number, scales[0])


def _element(other: object) -> object:
    """Return the SQL expression of a mapped attribute, or any other value unchanged."""
    is_attribute = isinstance(other, sa.SQLColumnExpression)
    return getattr(other, "expression", other) if is_attribute else other


def _is_number(kind: object) -> bool:
    # Float is a subclass of Numeric in SQLAlchemy 2.0, but not in 2.1.
    return isinstance(kind, ExactDecimalType | sa.Numeric | sa.Float | sa.Integer)


def _is_integer(factor: object) -> bool:
    if isinstance(factor, sa.ColumnElement):
        return isinstance(factor.type, sa.Integer)
    return isinstance(factor, int) and not isinstance(factor, bool)


def _check_same_scale(op: operators.OperatorType, other: object, scale: int) -> None:
    kind = other.type if isinstance(other, sa.ColumnElement) else None
    if not _is_number(kind):
        return
    if not isinstance(kind, ExactDecimalType) or kind.scale != scale:
        raise ColumnValueError(
            "exact decimals",
            f"{op.__name__} in SQL with {other}, which is {kind!r}: only columns of the same "
            "scale can be compared or added; compute in Python",
        )


def _right_operands(binary: "sa.BinaryExpression[Any]") -> "Sequence[sa.ColumnElement[Any]]":
    """Return the right-hand operands. BETWEEN has two, and IN can have many."""
    right = binary.right
    if binary.operator not in _MULTI_VALUE_OPERATORS:
        return [right]
    inner = right.element if isinstance(right, Grouping) else right
    several: Sequence[sa.ColumnElement[Any]] = getattr(inner, "clauses", [inner])
    return several
