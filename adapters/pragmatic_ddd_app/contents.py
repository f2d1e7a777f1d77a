"""Looks into a command's values, its result and its function, without loading anything."""

import collections
import contextlib
import dataclasses
import datetime as dt
import decimal
import functools
import types
import uuid
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import attrs

from pragmatic_ddd.domain import AggregateRoot

COLLECTIONS = (dict, list, tuple, set, frozenset, collections.deque)

_SCALARS = frozenset(
    {types.NoneType, bool, int, float, str, bytes, decimal.Decimal, uuid.UUID, dt.date, dt.datetime}
)


def without_scalars(values: Iterable[object]) -> list[object]:
    """Leave out the commonest values that contain nothing, which keeps a large search fast."""
    return [value for value in values if type(value) not in _SCALARS]


@functools.lru_cache(maxsize=1000)
def fields_of(cls: type) -> "Sequence[dataclasses.Field[object] | attrs.Attribute[object]]":
    """Return the fields of a dataclass or an attrs class, and none for any other class."""
    if dataclasses.is_dataclass(cls):
        return dataclasses.fields(cls)
    return list(attrs.fields(cls)) if attrs.has(cls) else ()


def held_by(function: object) -> list[object]:
    """Return the arguments of a partial, and a function's closure and defaults, except scalars."""
    held: list[object] = []
    while isinstance(function, functools.partial):
        held += function.args
        held += function.keywords.values()
        function = function.func
    if isinstance(function, types.FunctionType):
        held += function.__defaults__ or ()
        held += (function.__kwdefaults__ or {}).values()
        if hasattr(function, "__wrapped__"):  # by a decorator
            held += held_by(function.__wrapped__)
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable is not assigned yet
                held.append(cell.cell_contents)
    return without_scalars(held)


def aggregates_in(holder: object) -> Iterator[AggregateRoot]:
    """Yield the aggregates in a value, and in its collections, dataclasses and attrs classes."""
    pending: list[Any] = [holder]  # Any: its class is checked
    seen: dict[int, object] = {}
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        cls: type = type(value)
        if issubclass(cls, AggregateRoot):
            yield value
        elif issubclass(cls, COLLECTIONS):
            pending += without_scalars(value.values() if issubclass(cls, dict) else value)
        elif not hasattr(cls, "__mapper__"):  # reading its fields would load its relationships
            fields = fields_of(cast("type", cls))
            pending += without_scalars([getattr(value, field.name, None) for field in fields])
