"""Checkpoints, which undo changes to an aggregate in place.

A copy would not do, because the caller still refers to the aggregate and its children. A checkpoint
holds a shallow copy of each mutable object in the aggregate instead.
"""

import copy
import dataclasses
import enum
import functools
import itertools
import operator
import threading
import types
from collections import OrderedDict, deque
from collections.abc import Collection
from typing import Any

from pragmatic_ddd._orm import STATE_PREFIX, MappedObject, has_row, is_mapped, orm_state
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.entity import Entity, is_entity_class
from pragmatic_ddd.domain.model import has_attrs_fields, is_pydantic_model
from pragmatic_ddd.domain.pending import pending_state
from pragmatic_ddd.domain.transient import transient_names

# Any, throughout this module: the objects are the application's.
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_CONTAINERS = (list, OrderedDict, dict, set, deque, bytearray)
_LOCKS = frozenset({type(threading.Lock()), type(threading.RLock()), threading.Condition})
_ABSENT = object()


class Checkpoint:
    """The fields, children, value objects and pending events of an aggregate at one moment.

    Other aggregates and services are referenced but not restored, because they are shared: a
    restored id generator would repeat its ids.

    These objects count as services:

    - An object that holds a ``threading`` lock and is not an entity.
    - An object in a ``__transient__`` field, although a collection gets its earlier items back.
    - An instance of the user's class without ``__eq__``, unless it is in a collection, a value
      object or a mapped field.
    - An object from another package, unless it is a collection or a value object.
    """

    def __init__(self, aggregate: AggregateRoot) -> None:
        self.aggregate = aggregate
        self._parts = _parts_of(aggregate)
        pending = pending_state(aggregate)
        self._events = pending.events.mark()
        self._operations = copy.copy(pending.operations) if pending.operations else None
        self._broken_rule_count = len(pending.broken_rules)
        self._versions = pending.versions
        self._had_row = has_row(aggregate)

    def has_changed(self) -> bool:
        """Return whether a value has been replaced, added or removed, or an event collected."""
        if not _are_identical(self._events, self.aggregate.triggered_events.mark()):
            return True
        return any(part.has_changed() for part in self._parts)

    def restore(self) -> None:
        """Undo the changes. If the aggregate is in a session, roll that back first."""
        mapped = []
        for part in self._parts:
            if isinstance(part, _Object) and part.mapped is not None:
                mapped.append((part, part.mapped))
            else:
                part.restore()
        for part, mapped_object in mapped:
            mapped_object.note_expiry()
            part.restore()
        # Validators of relationships must see the old columns, and may then change them.
        for _, mapped_object in mapped:
            mapped_object.restore_relationships()
        for part, mapped_object in mapped:
            part.restore()
            mapped_object.restore_history()
        self._restore_pending()

    def _restore_pending(self) -> None:
        pending = pending_state(self.aggregate)
        events = self._events
        if self._had_row:  # what a session has discarded with its changes must not return
            remaining = set(map(id, pending.events.mark()))
            events = tuple(event for event in events if id(event) in remaining)
        if pending.operations or not self._had_row:
            pending.operations = copy.copy(self._operations)
        pending.events.reset(events)
        pending.broken_rules = pending.broken_rules[: self._broken_rule_count]
        pending.versions = self._versions
        pending.is_untracked = False


class _Container:
    """The items of a built-in collection."""

    def __init__(self, container: Any) -> None:  # noqa: ANN401
        self._container = container
        self._attributes = dict(getattr(container, "__dict__", ()))  # a TrackedList's baseline
        self.values = _items_of(container)

    def has_changed(self) -> bool:
        return not _are_identical(self.values, _items_of(self._container))

    def restore(self) -> None:
        container = self._container
        if self._attributes:
            vars(container).update(self._attributes)
        if not self.has_changed():
            return
        # The methods of a subclass could report a new change to the ORM.
        base: Any = next(kind for kind in _CONTAINERS if isinstance(container, kind))
        base.clear(container)
        if isinstance(container, dict):
            for key, value in zip(self.values[::2], self.values[1::2], strict=True):
                base.__setitem__(container, key, value)
        elif isinstance(container, set):
            base.update(container, self.values)
        else:
            base.extend(container, self.values)


class _Object:
    """The attributes of an entity or a value object."""

    def __init__(self, instance: object) -> None:
        self._instance = instance
        self._fields = _fields_of(instance)
        self.mapped = None if orm_state(instance) is None else MappedObject(instance, self._fields)
        self._nested = {
            name: value
            for name, value in self._fields.items()
            if type(value) not in _SCALARS and not self._is_service_field(name, value)
        }
        self.transient_collections: list[_Container] = []  # restored, unlike their items
        if self._nested and hasattr(type(instance), "__transient__"):
            for name in transient_names(type(instance)):
                value = self._nested.pop(name, None)
                if isinstance(value, _CONTAINERS):
                    self.transient_collections.append(_Container(value))
        if self.mapped is not None:
            self._nested.update(self.mapped.copy_collections(self._nested))
        self.values: Collection[Any] = self._nested.values()

    def has_changed(self) -> bool:
        return bool(self._changed_names() or (self.mapped and self.mapped.has_other_members()))

    def restore(self) -> None:
        if self.mapped is None:
            for name in self._changed_names():
                self._restore_field(name)
        else:
            self.mapped.restore_fields(self._changed_names(), self._restore_field)

    def _is_service_field(self, name: str, value: object) -> bool:
        """Return whether an unmapped field of an entity holds neither an entity nor a value."""
        kind = type(value)
        if kind.__eq__ is not object.__eq__ or is_entity_class(kind):
            return False
        return not self.mapped.maps(name) if self.mapped else isinstance(self._instance, Entity)

    def _changed_names(self) -> list[str]:
        current = _fields_of(self._instance)
        return [
            name
            for name in self._fields | current
            if current.get(name, _ABSENT) is not self._fields.get(name, _ABSENT)
        ]

    def _restore_field(self, name: str) -> None:
        """Bypass ``__setattr__``: a validator may forbid the way back."""
        instance = self._instance
        kind: type = type(instance)
        slot = _slots_of(kind).get(name)
        if slot is None and name in self._fields:
            vars(instance)[name] = self._fields[name]
        elif slot is None:
            vars(instance).pop(name, None)
        elif name in self._fields:
            slot.__set__(instance, self._fields[name])
        else:
            slot.__delete__(instance)


def _parts_of(aggregate: AggregateRoot) -> list[_Container | _Object]:
    root = _Object(aggregate)
    parts: list[_Container | _Object] = [root, *root.transient_collections]
    seen: set[int] = set()
    queue = list(root.values)
    root_type: type = type(aggregate)
    while queue:
        value = queue.pop()
        kind: type = type(value)
        if kind in _SCALARS or id(value) in seen:
            continue
        seen.add(id(value))
        if _is_model_class(kind, root_type):
            part = _Object(value)
            if is_entity_class(kind) or _LOCKS.isdisjoint(map(type, part.values)):
                parts += [part, *part.transient_collections]
                queue.extend(part.values)
        elif isinstance(value, _CONTAINERS):
            parts.append(_Container(value))
            queue.extend(parts[-1].values)
        elif isinstance(value, tuple | frozenset):
            queue.extend(value)
    return parts


@functools.lru_cache(maxsize=1000)
def _is_model_class(kind: type, root_type: type) -> bool:
    """Return whether instances hold an aggregate's data, unlike a logger or a client."""
    if issubclass(kind, (AggregateRoot, enum.Enum, type, tuple, frozenset, *_CONTAINERS)):
        return False
    package = kind.__module__.partition(".")[0]
    if package == root_type.__module__.partition(".")[0] or is_mapped(kind):
        return True
    has_fields = has_attrs_fields(kind) or dataclasses.is_dataclass(kind) or is_pydantic_model(kind)
    return has_fields and not package.startswith("pragmatic_ddd")


@functools.lru_cache(maxsize=1000)
def _slots_of(kind: type) -> dict[str, types.MemberDescriptorType]:
    return {
        name: member
        for base in reversed(kind.__mro__)
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType)
    }


def _fields_of(instance: object) -> dict[str, Any]:
    attributes = getattr(instance, "__dict__", {})
    fields = {name: item for name, item in attributes.items() if not name.startswith(STATE_PREFIX)}
    kind: type = type(instance)
    for name in _slots_of(kind):
        if (value := getattr(instance, name, _ABSENT)) is not _ABSENT:
            fields[name] = value
    return fields


def _items_of(container: Collection[Any]) -> list[Any]:
    """Return the items. For a dict, keys and values alternate."""
    if isinstance(container, dict):
        return list(itertools.chain.from_iterable(container.items()))
    return list(container)


def _are_identical(first: Collection[object], second: Collection[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second, strict=True))
