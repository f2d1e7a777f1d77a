"""Finds the values of a saga that are not mapped, or whose columns round them.

Each event loads the saga from its row, so such values are lost or changed. They only cause
warnings: a value may be temporary, and rounding may be harmless.
"""

from collections.abc import Iterator

import sqlalchemy as sa
from sqlalchemy.orm import class_mapper

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.domain import Saga
from pragmatic_ddd.domain.transient import UnmappedField, is_unmapped
from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import find_unmapped


def unmapped_fields(saga: type[Saga]) -> list[Problem]:
    """Return a warning for each unmapped field of a saga or its children."""
    fields = find_unmapped([class_mapper(saga, configure=False)])
    return [warning(field.problem, field.fix) for field in fields]


def rounded_fields(saga: type[Saga], dialect: sa.Dialect) -> Iterator[Problem]:
    """Yield a warning for each number that this database rounds by default."""
    user_columns = columns_of(dialect)
    for name, column in class_mapper(saga, configure=False).columns.items():
        is_stored = isinstance(column, sa.Column)  # a column_property is an expression
        if not is_stored or not isinstance(column.type, sa.Numeric | sa.Float):
            continue
        if rounding := user_columns.rounding(column, dialect):
            problem = f"{saga.__qualname__}.{name} is declared as {rounding.description}"
            fix = f"use a type such as {rounding.better_type}, and alter the column in a migration"
            yield warning(problem, fix)


def warn_of_unmapped_values(instance: object) -> None:
    """Log the unmapped attributes of a saga or a child row, however they were assigned."""
    cls: type = type(instance)
    for name in vars(instance):
        if is_unmapped(cls, name):
            UnmappedField(cls, name).warn_once()
