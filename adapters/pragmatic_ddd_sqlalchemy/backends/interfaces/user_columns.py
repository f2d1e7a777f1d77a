"""How a database treats the application's own columns."""

from typing import Any, NamedTuple, Protocol

import sqlalchemy as sa


class Rounding(NamedTuple):
    """What a number type without a precision keeps, and the type to use instead."""

    description: str
    better_type: str


class IUserColumns(Protocol):
    """The rules by which one database stores and compares the application's columns.

    The defaults describe standard SQL, and also apply to unsupported databases.

    Attributes:
        converts_time_zones: Whether a time is bound with its zone, rather than naive in UTC.
        has_exact_decimals: Whether NUMERIC is exact. Otherwise a decimal is a scaled integer.
        has_jsonb: Whether ``json_document`` is JSONB rather than text.
    """

    converts_time_zones: bool = False
    has_exact_decimals: bool = True
    has_jsonb: bool = False

    def can_compare(self, number: int, column_type: sa.types.TypeEngine[int]) -> bool:
        """Return whether a column can be compared with a number beyond its declared size."""
        return isinstance(column_type, sa.BigInteger) and -(1 << 63) <= number < 1 << 63

    def server_default(self, column: sa.Column[Any], connection: sa.Connection) -> str:
        """Return the expression with which an UPDATE sets a column to its default."""
        return "DEFAULT"

    def rounding(self, column: sa.Column[Any], dialect: sa.Dialect) -> Rounding | None:
        """Return how the database rounds a number column that has no precision, if it does."""
        return None

    def check_sort_key(self, key: sa.ColumnElement[Any], dialect: sa.Dialect) -> None:
        """Raise ``TypeError`` for a key that is compared more precisely than it is returned."""
        return


def rounded_key_error(key: object, kind: str) -> TypeError:
    """Return the error for a sort key of a kind that is not exact, such as ``a float``."""
    return TypeError(
        f"keys: {key} is {kind} and is rounded when read, so rows would be skipped or repeated: "
        "sort by an integer or an ExactDecimalType"
    )
