"""How MySQL and MariaDB treat the application's own columns."""

import re
from typing import Any

import sqlalchemy as sa
from sqlalchemy.sql import operators

from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import IUserColumns, Rounding
from pragmatic_ddd_sqlalchemy.backends.mysql.catalog import is_mariadb

# What a type is rounded to if it has no precision, and the type to use instead.
_ROUNDED_TYPES = {
    "DECIMAL": ("a whole number", "ExactDecimalType(12, 2)"),
    "NUMERIC": ("a whole number", "ExactDecimalType(12, 2)"),
    "FLOAT": ("six significant digits", "Double"),
}
# The precision is in bits. FLOAT(24) is how a model asks for single precision on purpose.
_SMALL_FLOAT = re.compile(r"FLOAT\((1?\d|2[0-3])\)")
_ROUNDING_FUNCTIONS = frozenset({"round", "truncate", "floor", "ceil", "ceiling"})


class MySqlUserColumns(IUserColumns):
    """The rules for the application's columns on MySQL and MariaDB.

    Both round numbers that have no precision, and MySQL also rounds the quotients it returns.
    """

    def can_compare(self, number: int, column_type: sa.types.TypeEngine[int]) -> bool:
        return True

    def rounding(self, column: sa.Column[Any], dialect: sa.Dialect) -> Rounding | None:
        type_name = column.type.compile(dialect).split()[0]  # without UNSIGNED
        if _SMALL_FLOAT.fullmatch(type_name):
            description = f"{type_name}, which MySQL and MariaDB round to six significant digits"
            return Rounding(description, "Double")
        if type_name not in _ROUNDED_TYPES:
            return None
        precision, better_type = _ROUNDED_TYPES[type_name]
        description = (
            f"{type_name} without a precision, which MySQL and MariaDB round to {precision}"
        )
        return Rounding(description, better_type)

    def check_sort_key(self, key: sa.ColumnElement[Any], dialect: sa.Dialect) -> None:
        if not is_mariadb(dialect) and _divides(key):
            raise TypeError(
                f"keys: {key} contains a quotient or an average, which MySQL rounds when "
                "it is read, so rows would be skipped or repeated: specify its scale, as in "
                "cast(key, Numeric(20, 6))"
            )


def _divides(element: object) -> bool:
    """Return whether an expression contains a division or average without an explicit scale."""
    if isinstance(element, sa.ColumnClause):  # a subquery's column may wrap an expression
        return any(_divides(column) for column in element.base_columns if column is not element)
    if isinstance(element, sa.Select):
        return any(map(_divides, element.selected_columns))
    if isinstance(element, sa.Over):
        return _divides(element.element)
    if isinstance(element, sa.Cast) or not isinstance(element, sa.ClauseElement):
        return False
    function = element.name.lower() if isinstance(element, sa.Function) else None
    if function in _ROUNDING_FUNCTIONS or isinstance(getattr(element, "type", None), sa.Boolean):
        return False
    is_quotient = function == "avg" or getattr(element, "operator", None) is operators.truediv
    return is_quotient or any(map(_divides, element.get_children()))
