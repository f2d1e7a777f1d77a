"""Finds the attributes of a saga that are not mapped, or whose columns round them.

Each event loads the saga from its row, so their values are lost or changed. They only cause
warnings: an attribute may also be a constant or a temporary value, and rounding may be harmless.
"""

import ast
import functools
import inspect
import logging
import re
import textwrap
from collections.abc import Callable, Iterator

import sqlalchemy as sa
from sqlalchemy.orm import class_mapper

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.domain import Saga
from pragmatic_ddd.domain.annotations import annotations_of

_logger = logging.getLogger(__name__)

_LIBRARIES = frozenset({"flask_sqlalchemy", "pragmatic_ddd", "pydantic", "sqlalchemy", "sqlmodel"})
_INTERNAL_PREFIXES = ("__", "_sa_", "_AssociationProxy_")
_NOT_STATE = re.compile(r"\b(ClassVar|Final|InitVar|KW_ONLY|_KW_ONLY_TYPE)\b")
_FIX = (
    "map it, as in Mapped[int], and add the column in a migration; if it is not state, use a "
    "ClassVar, a local variable or a cached_property"
)
# What MySQL and MariaDB round a type to if it has no precision, and the type to use instead.
_MYSQL_ROUNDING = {
    "DECIMAL": ("a whole number", "ExactDecimalType(12, 2)"),
    "NUMERIC": ("a whole number", "ExactDecimalType(12, 2)"),
    "FLOAT": ("six significant digits", "Double"),
}


def unmapped_fields(saga: type[Saga]) -> list[Problem]:
    """Return a warning for each such attribute that the class declares or assigns."""
    names = {
        name
        for owner in saga.__mro__
        if owner.__module__.partition(".")[0] not in _LIBRARIES
        for name in _possible_fields(owner)
    }
    return [
        warning(_problem(saga, name), _FIX) for name in sorted(names) if _is_unmapped(saga, name)
    ]


def rounded_fields(saga: type[Saga], dialect: sa.Dialect) -> Iterator[Problem]:
    """Yield a warning for each number that this database rounds by default."""
    if dialect.name not in ("mysql", "mariadb"):
        return
    for name, column in class_mapper(saga, configure=False).columns.items():
        is_stored = isinstance(column, sa.Column)  # a column_property is an expression
        if not is_stored or not isinstance(column.type, sa.Numeric | sa.Float):
            continue
        type_name = column.type.compile(dialect)
        if type_name in _MYSQL_ROUNDING:
            precision, better_type = _MYSQL_ROUNDING[type_name]
            problem = (
                f"{saga.__qualname__}.{name} is declared as {type_name} without a precision, "
                f"which MySQL and MariaDB round to {precision}"
            )
            fix = f"use a type such as {better_type}, and alter the column in a migration"
            yield warning(problem, fix)


def warn_of_unmapped_values(instance: object) -> None:
    """Log the unmapped attributes of a saga or a child row, however they were assigned."""
    cls: type = type(instance)
    for name in vars(instance):
        if _is_unmapped(cls, name):
            warn_once(_problem(cls, name), _FIX)


@functools.lru_cache(maxsize=1000)
def warn_once(problem: str, fix: str) -> None:
    """Log a problem at its first occurrence, instead of for every event."""
    _logger.warning("%s: %s", problem, fix)


def _problem(cls: type, name: str) -> str:
    return f"{cls.__qualname__}.{name} is not mapped, so the saga does not store it between events"


def _is_unmapped(cls: type, name: str) -> bool:
    """Mapped attributes are descriptors. Asking the mapper could configure it too early."""
    if name.startswith(_INTERNAL_PREFIXES):
        return False
    for owner in cls.__mro__:
        if name in vars(owner):
            return not hasattr(vars(owner)[name], "__get__")
    return True


def _possible_fields(owner: type) -> Iterator[str]:
    annotations = annotations_of(owner)
    for name, annotation in annotations.items():
        if not name.isupper() and not _NOT_STATE.search(str(annotation)):
            yield name
    for name, value in list(vars(owner).items()):
        if inspect.isfunction(value):
            yield from _assigned_attributes(value)
        elif type(value) in (dict, list, set) and not value and name not in annotations:
            yield name  # an empty collection is meant to be filled


def _assigned_attributes(method: Callable[..., object]) -> Iterator[str]:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(method)))
    except Exception:  # noqa: BLE001  # its source may be missing, or edited since the import
        return
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                yield node.attr
