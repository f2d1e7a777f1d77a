"""Event snapshots: changing a list or another mutable value later does not change the event."""

import copy
import dataclasses
import datetime as dt
import enum
import functools
import operator
import pickle
import types
import uuid
from collections.abc import Callable, Hashable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from decimal import Decimal
from typing import Any

import attrs

from pragmatic_ddd.domain.entity import is_entity_class
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.model import is_pydantic_model

# Copies by the id of their original: a value that occurs many times is copied once.
_Memo = dict[int, Any]
_Copier = Callable[[Any, _Memo], object]

_IMMUTABLE = frozenset({str, int, float, bool, bytes, type(None), dt.datetime, Decimal, uuid.UUID})


def snapshot_of[EventT: DomainEvent](event: EventT) -> EventT:
    """Return an equal event that shares no mutable value, or the same event if it has none.

    Entities, mapped objects and objects that compare by identity are references: not copied. A
    copy of a mapped object would lack its expired and generated attributes.

    Hashable objects are not copied either, except named tuples, attrs classes, dataclasses and
    pydantic models.
    """
    for value in event.__dict__.values():
        kind = type(value)
        if not (kind in _IMMUTABLE or (kind is tuple and _IMMUTABLE.issuperset(map(type, value)))):
            break
    else:
        return event
    try:
        snapshot: EventT = _snapshot(event, {})
    except RecursionError:  # cyclic or too deep: the serializer rejects it and names the field
        return event
    return snapshot


def _snapshot(value: object, memo: _Memo) -> Any:  # noqa: ANN401  # same type as the argument
    kind: type = type(value)
    if kind in _IMMUTABLE or (copier := _copier(kind)) is None:
        return value
    key = id(value)
    if key not in memo:
        memo[key] = copier(value, memo), value  # keeps the original alive, and its id unique
    return memo[key][0]


@functools.lru_cache(maxsize=1024)
def _copier(kind: type[Any]) -> _Copier | None:
    if kind in _BUILT_IN_COPIERS:
        return _BUILT_IN_COPIERS[kind]
    if not _overrides(kind, "__eq__") or issubclass(kind, enum.Enum) or is_entity_class(kind):
        return None
    if issubclass(kind, tuple) and hasattr(kind, "_make"):
        return _copy_named_tuple
    is_hashable = issubclass(kind, Hashable)
    is_frozen = is_hashable and _overrides(kind, "__setattr__")
    if attrs.has(kind):
        names = list(attrs.fields_dict(kind))
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif is_hashable and is_pydantic_model(kind):  # a frozen model may still hold a list
        names, is_frozen = list(kind.model_fields), kind.model_config.get("frozen", False)
    else:
        return None if is_hashable else _copy_other
    return _fields_copier(names, is_frozen=is_frozen)


def _overrides(kind: type, method: str) -> bool:
    return getattr(kind, method) is not getattr(object, method)


def _copy_items(items: Any, memo: _Memo) -> object:  # noqa: ANN401  # a built-in collection
    copies = [_snapshot(item, memo) for item in items]
    if isinstance(items, tuple | frozenset) and all(map(operator.is_, items, copies, strict=True)):
        return items
    return type(items)(copies)


def _copy_entries(entries: dict[object, object], memo: _Memo) -> object:
    return {key: _snapshot(item, memo) for key, item in entries.items()}


def _copy_proxy(proxy: types.MappingProxyType[object, object], memo: _Memo) -> object:
    try:
        entries = proxy.copy()  # keeps the class behind it, such as a Counter
    except AttributeError:  # that class has no copy()
        return proxy
    return types.MappingProxyType(_snapshot(entries, memo))


_BUILT_IN_COPIERS: dict[type, _Copier] = {
    list: _copy_items,
    set: _copy_items,
    tuple: _copy_items,
    frozenset: _copy_items,
    dict: _copy_entries,
    types.MappingProxyType: _copy_proxy,
}


def _copy_named_tuple(row: Any, memo: _Memo) -> object:  # noqa: ANN401  # a named tuple
    copies = [_snapshot(item, memo) for item in row]
    if all(map(operator.is_, row, copies, strict=True)):
        return row
    copied = row._make(copies)
    if hasattr(row, "__dict__"):  # the attributes of a subclass
        vars(copied).update(vars(row))
    return copied


def _fields_copier(names: list[str], *, is_frozen: bool) -> _Copier:
    def copy_fields(value: object, memo: _Memo) -> object:
        # Not the constructor: converters and validators must not run a second time.
        result = value if is_frozen else copy.copy(value)
        for name in names:
            field = getattr(value, name, None)
            if type(field) not in _IMMUTABLE and (copied := _snapshot(field, memo)) is not field:
                if result is value:
                    result = copy.copy(value)
                if name in getattr(result, "__dict__", ()):
                    vars(result)[name] = copied  # bypasses the change tracking of an ORM
                else:
                    object.__setattr__(result, name, copied)
        return result

    return copy_fields


def _copy_other(value: object, _: _Memo) -> object:
    if isinstance(value, Mapping | Sequence | AbstractSet):
        items = value.values() if isinstance(value, Mapping) else value
        if any(map(is_entity_class, set(map(type, items)))):  # such as an ORM relationship
            return value
    try:
        return copy.deepcopy(value)
    except TypeError, copy.Error, pickle.PicklingError:  # holds a lock, a socket or the like
        return value
