"""A column type that stores enum members by value, so that members can be renamed.

SQLAlchemy's ``Enum`` stores names, in a database type that must be altered for each new member. Use
this type instead::

    sa.Column("status", EnumValueType(OrderStatus), nullable=False)
"""

import enum
import reprlib
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.inputs.arguments import check_class, check_count
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError
from pragmatic_ddd_sqlalchemy.tables import exact_text

_INTEGERS = range(-(2**31), 2**31)


class EnumValueType[EnumT: enum.Enum](sa.types.TypeDecorator[EnumT]):
    """Stores the members of an enum by value, as strings or 32-bit integers.

    Pass the enum's class::

        status: orm.Mapped[Status] = orm.mapped_column(EnumValueType(Status))

    Args:
        kind: The enum class.
        length: The maximum length of a value, in characters. Allow for future members.

    Raises:
        TypeError: ``kind`` is not an enum, is a ``Flag``, or has values that are neither all
            strings nor all integers.
        ValueError: The enum is empty, a value does not fit, or two values differ only in trailing
            spaces, which MySQL and MariaDB ignore.

    Notes:
        Strings sort as text and are compared exactly. Unknown stored values are passed to the
        enum's ``_missing_``.

        The column is an ``INTEGER`` for integers. For strings, it is a ``VARCHAR`` on MySQL and
        MariaDB, and ``TEXT`` elsewhere.
    """

    impl = sa.String
    cache_ok = True

    def __init__(self, kind: type[EnumT], *, length: int = 50) -> None:
        check_class("kind", kind, enum.Enum)
        check_count("length", length)
        super().__init__(length)
        self.kind = kind
        self.length = length
        self._has_numbers = _has_numbers(kind, length)

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[Any]:
        return sa.Integer() if self._has_numbers else exact_text(self.length)

    def process_bind_param(self, value: EnumT | None, dialect: sa.Dialect) -> Any:  # noqa: ANN401  # text or a number
        if value is not None and not isinstance(value, self.kind):
            raise self._invalid(f"{reprlib.repr(value)} is not a member")
        return None if value is None else value.value

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> EnumT | None:  # noqa: ANN401  # as above
        try:
            return None if value is None else self.kind(value)
        except ValueError as error:
            raise self._invalid(f"stored value {short_repr(value)} is not in the enum") from error

    def __repr__(self) -> str:
        """Return the storage type for Alembic, so that migrations do not import the enum."""
        return "sa.Integer()" if self._has_numbers else f"exact_text({self.length})"

    def _invalid(self, reason: str) -> ColumnValueError:
        return ColumnValueError(self.kind.__qualname__, reason)


def _has_numbers(kind: type[enum.Enum], length: int) -> bool:
    if issubclass(kind, enum.Flag):
        raise TypeError(f"kind must not be a Flag, got {kind!r}: store flags as an integer")
    values = [member.value for member in kind]
    kinds = {type(value) for value in values}
    if not values:
        raise ValueError(f"kind must have at least one member, got {kind!r}")
    if kinds not in ({str}, {int}):
        raise TypeError(f"the values of {kind!r} must be all strings or all integers")
    if kinds == {int}:
        too_large, limit = [value for value in values if value not in _INTEGERS], "32 bits"
    else:
        too_large, limit = [value for value in values if len(value) > length], f"length = {length}"
    if too_large:
        raise ValueError(f"value {too_large[0]!r} of {kind!r} does not fit into {limit}")
    if kinds == {str}:
        _check_distinct(kind, values)
    return kinds == {int}


def _check_distinct(kind: type[enum.Enum], values: list[str]) -> None:
    seen: dict[str, str] = {}
    for value in values:
        other = seen.setdefault(value.rstrip(" "), value)
        if other != value:
            raise ValueError(
                f"values {other!r} and {value!r} of {kind!r} are equal on MySQL and MariaDB, "
                "which ignore trailing spaces"
            )
