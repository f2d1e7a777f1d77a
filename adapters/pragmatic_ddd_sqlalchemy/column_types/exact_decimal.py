"""A decimal column type that is exact on every database, including SQLite.

SQLAlchemy's ``Numeric`` becomes a float on SQLite. This type stores a scaled integer there, 1250
for 12.50, which compares, sorts and adds exactly. SQL that mixes scales would then give wrong
results, so it is rejected::

    price + fee, 3 * price    allowed: same scale, or an integer factor
    quantity + price          rejected

If the decimal is the first operand, its comparator rejects the expression when it is built.
Otherwise the other operand's type builds it, and ``ExactSqliteCompiler`` rejects it when the
statement is compiled. That compiler also checks functions, ``case``, ``cast`` and assignments.
"""

from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Any, NoReturn, cast

import sqlalchemy as sa
from sqlalchemy.dialects.sqlite.base import SQLiteCompiler
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import ExpressionClauseList, Grouping
from sqlalchemy.sql.functions import Function

from pragmatic_ddd.application.inputs.arguments import check_count, check_type
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError

_MAX_PRECISION = 65  # MySQL's limit; PostgreSQL allows more
_MAX_SCALE = 30  # MySQL 8's limit
_SQLITE_DIGITS = 18  # always fits into a 64-bit integer
_RESCALING_OPERATORS = frozenset(
    {operators.mul, operators.truediv, operators.floordiv, operators.mod}
)
_EQUALITY_OPERATORS = frozenset({operators.eq, operators.ne})
_BOOLEAN_OPERATORS = frozenset({operators.and_, operators.or_})

_MULTI_VALUE_OPERATORS = frozenset(
    {
        operators.between_op,
        operators.not_between_op,
        operators.in_op,
        operators.not_in_op,
    }
)

_SCALE_FREE_FUNCTIONS = frozenset({"count", "sign", "typeof"})
# The functions whose result has the scale of their arguments, and which arguments those are.
_AMOUNT_ARGUMENTS = {
    **dict.fromkeys(
        ("abs", "avg", "coalesce", "ifnull", "max", "min", "nullif", "sum"), slice(None)
    ),
    **dict.fromkeys(("first_value", "last_value", "nth_value"), slice(1)),
    **dict.fromkeys(("lag", "lead"), slice(0, None, 2)),
    "iif": slice(1, None),
}
_ALEMBIC_COPY = "_alembic_tmp_"  # the prefix of the table that a batch migration fills
_IS_COERCED = "pragmatic_ddd_is_coerced"  # an argument that the compiler passes to inner elements
_USE_SCALED_INTEGER = (
    "compute in Python, or use sa.type_coerce(column, sa.BigInteger) to get the scaled integer"
)


class _RejectedOperand(sa.ColumnElement[Any]):
    """Postpones the rejection of a comparison until it is part of a statement."""

    inherit_cache = False

    def __init__(self, error: ColumnValueError) -> None:
        self.error = error


@compiles(_RejectedOperand)
def _reject_operand(element: _RejectedOperand, *_: object, **_options: object) -> NoReturn:
    raise element.error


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
            try:
                for element in elements:
                    _check_same_scale(op.__name__, element, scale)
            except ColumnValueError as error:
                if op not in _EQUALITY_OPERATORS:
                    raise
                # SQLAlchemy also applies these when it searches a list of columns.
                return super().operate(op, _RejectedOperand(error), **kwargs)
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
        point. There, a statement raises ``ColumnValueError`` if a function, ``case`` or ``cast``
        would return that integer or mix scales, as ``avg`` and ``round`` do. Pass
        ``type_=column.type`` to a function that keeps the scale, such as ``abs``.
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

    def visit_binary(self, binary: sa.BinaryExpression[Any], *args: Any, **kwargs: Any) -> str:  # noqa: ANN401  # SQLAlchemy's signature
        """Check and compile an expression with two operands."""
        _check_scales(binary.operator, [binary.left, *_right_operands(binary)])
        sql: str = super().visit_binary(binary, *args, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def visit_expression_clauselist(
        self,
        clauselist: ExpressionClauseList[Any],
        **kwargs: Any,  # noqa: ANN401  # as above
    ) -> str:
        """Check and compile a sum or product with three or more operands."""
        _check_scales(clauselist.operator, clauselist.clauses)
        sql: str = super().visit_expression_clauselist(clauselist, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def visit_function(self, func: Function[Any], *args: Any, **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Check and compile a function call, with its constants at the scale of its amounts."""
        if not kwargs.get(_IS_COERCED):
            func = _checked_function(func)
        return super().visit_function(func, *args, **kwargs)

    def visit_case(self, clause: sa.Case[Any], **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Check and compile a CASE, with its constants at the scale of its amounts."""
        if not kwargs.get(_IS_COERCED):
            clause = _checked_case(clause)
        sql: str = super().visit_case(clause, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def visit_cast(self, cast: sa.Cast[Any], **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Check and compile a CAST. A migration rescales its amounts itself."""
        is_migration = isinstance(self.statement, sa.Insert) and (
            self.statement.table.description.startswith(_ALEMBIC_COPY)
        )
        if not (is_migration or kwargs.get(_IS_COERCED)):
            _check_cast(cast)
        sql: str = super().visit_cast(cast, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def visit_insert(self, *args: Any, **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Compile an INSERT, and check its values."""
        sql: str = super().visit_insert(*args, **kwargs)  # type: ignore[no-untyped-call]
        self._check_assignments()
        return sql

    def visit_update(self, *args: Any, **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Compile an UPDATE, and check its values."""
        sql: str = super().visit_update(*args, **kwargs)
        self._check_assignments()
        return sql

    def visit_type_coerce(self, type_coerce: sa.TypeCoerce[Any], **kwargs: Any) -> str:  # noqa: ANN401  # as above
        """Compile an expression unchecked, because its author has stated what it returns."""
        kwargs[_IS_COERCED] = True
        sql: str = super().visit_type_coerce(type_coerce, **kwargs)  # type: ignore[no-untyped-call]
        return sql

    def _check_assignments(self) -> None:
        # By now, the ORM has replaced the names of attributes with their columns.
        statement: Any = getattr(self.dml_compile_state, "statement", None)
        for key, value in (getattr(statement, "_values", None) or {}).items():
            column = statement.table.c.get(key) if isinstance(key, str) else key
            source = value.type.dialect_impl(self.dialect)
            if column is not None and _changes_scale(
                source, column.type.dialect_impl(self.dialect)
            ):
                raise ColumnValueError(
                    "exact decimals",
                    f"on SQLite, an expression of the type {value.type!r} would be stored without "
                    f"rescaling in {column}, which is {column.type!r}: write each constant as "
                    "sa.literal(0, column.type), or compute in Python",
                )


def _checked_function(function: Function[Any]) -> Function[Any]:
    name = function.name.lower()
    arguments = list(getattr(function, "clauses", ()))  # next_value() has none
    positions = _AMOUNT_ARGUMENTS.get(name, slice(None))
    amounts = arguments[positions]
    if name in _SCALE_FREE_FUNCTIONS or not any(_scale_of(amount.type) for amount in amounts):
        return function
    if name not in _AMOUNT_ARGUMENTS or (name == "avg" and not _scale_of(function.type)):
        raise ColumnValueError(
            "exact decimals",
            f"on SQLite, {name}() would see 12.50 as 1250: {_USE_SCALED_INTEGER}",
        )
    advice = f"pass type_=column.type to {name}()"
    arguments[positions] = _at_one_scale(name, amounts, function.type, advice)
    return Function(function.name, *arguments, type_=function.type)


def _checked_case(case: sa.Case[Any]) -> sa.Case[Any]:
    advice = "write each constant as sa.literal(0, column.type)"
    keys = [key for key, _ in case.whens]
    results = [result for _, result in case.whens]
    results.append(sa.null() if case.else_ is None else case.else_)
    has_amounts = any(_scale_of(result.type) for result in results)
    if has_amounts:
        results = _at_one_scale("case", results, case.type, advice)
    if case.value is not None and _scale_of(case.value.type):
        keys = _at_one_scale("case", keys, case.value.type, advice)
    elif not has_amounts:
        return case
    default = results.pop()
    return sa.case(*zip(keys, results, strict=True), value=case.value, else_=default)


def _at_one_scale(
    name: str,
    amounts: Sequence[sa.ColumnElement[Any]],
    result_type: sa.types.TypeEngine[Any],
    advice: str,
) -> list[sa.ColumnElement[Any]]:
    """Return the operands, with each constant bound as the result's type.

    A constant cannot be judged by its value, because a cached statement is reused with others.

    Raises:
        ColumnValueError: The result or an operand has another scale.
    """
    exact = exact_type_of(result_type)
    if exact is None:
        raise ColumnValueError(
            "exact decimals", f"on SQLite, {name} would return 12.50 as 1250: {advice}"
        )
    operands: list[sa.ColumnElement[Any]] = []
    for amount in amounts:
        is_constant = isinstance(amount, sa.BindParameter) and not _scale_of(amount.type)
        operand = sa.type_coerce(amount, exact) if is_constant else amount
        _check_same_scale(name, operand, exact.scale)
        operands.append(operand)
    return operands


def _check_cast(cast: sa.Cast[Any]) -> None:
    source, target = cast.clause.type, cast.type
    if _changes_scale(source, target):
        raise ColumnValueError(
            "exact decimals",
            f"on SQLite, a cast from {source!r} to {target!r} would not rescale the stored "
            f"integer: {_USE_SCALED_INTEGER}",
        )


def _changes_scale(source: object, target: object) -> bool:
    # NULL, SQL text and the columns of sa.table() have no type.
    is_unknown = isinstance(source, sa.types.NullType) or isinstance(target, sa.types.NullType)
    return not is_unknown and _scale_of(source) != _scale_of(target)


def exact_type_of(kind: object) -> ExactDecimalType | None:
    """Return the ``ExactDecimalType`` that a type is or decorates, if there is one."""
    while isinstance(kind, sa.TypeDecorator):
        if isinstance(kind, ExactDecimalType):
            return kind
        kind = kind.impl_instance
    return None


def _scale_of(kind: object) -> int:
    """Return the power of ten by which SQLite's values of a type are multiplied."""
    exact = exact_type_of(kind)
    return 0 if exact is None else exact.scale


def _check_scales(
    op: operators.OperatorType | None, operands: Iterable[sa.ColumnElement[Any]]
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
        _check_same_scale(op.__name__, number, scales[0])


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


def _check_same_scale(operation: str, other: object, scale: int) -> None:
    kind = other.type if isinstance(other, sa.ColumnElement) else None
    if not _is_number(kind):
        return
    if not isinstance(kind, ExactDecimalType) or kind.scale != scale:
        raise ColumnValueError(
            "exact decimals",
            f"{operation} in SQL with {other}, which is {kind!r}: only columns of the same "
            "scale can be compared or added; compute in Python",
        )


def _right_operands(binary: sa.BinaryExpression[Any]) -> Sequence[sa.ColumnElement[Any]]:
    """Return the right-hand operands. BETWEEN has two, and IN can have many."""
    right = binary.right
    if binary.operator not in _MULTI_VALUE_OPERATORS:
        return [right]
    inner = right.element if isinstance(right, Grouping) else right
    several: Sequence[sa.ColumnElement[Any]] = getattr(inner, "clauses", [inner])
    return several
