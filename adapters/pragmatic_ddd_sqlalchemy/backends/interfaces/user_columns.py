"""How a database treats the application's own columns, in sagas and in pagination."""

from typing import Any, NamedTuple, Protocol

import sqlalchemy as sa


class Rounding(NamedTuple):
    """What a number type without a precision keeps, and the type to use instead."""

    description: str
    better_type: str


class IUserColumns(Protocol):
    """The defaults describe standard SQL."""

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
