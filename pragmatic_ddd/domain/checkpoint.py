"""Checkpoints, which undo changes to an aggregate in place.

A copy would not do, because the caller still refers to the aggregate and its children. A checkpoint
holds a shallow copy of each mutable object in the aggregate instead.

The core does not import SQLAlchemy. It recognizes a mapped object by its instance state.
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

from pragmatic_ddd.domain.aggregate import AggregateRoot, pending_state
from pragmatic_ddd.domain.entity import Entity
from pragmatic_ddd.domain.model import ORM_STATE, has_attrs_fields, is_pydantic_model
from pragmatic_ddd.domain.transient import transient_names

# Any, throughout this module: the objects are the application's, or SQLAlchemy's.
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_CONTAINERS = (list, OrderedDict, dict, set, deque, bytearray)
_LOCKS = frozenset({type(threading.Lock()), type(threading.RLock()), threading.Condition})
_INTERNAL = "_sa_"  # the prefix of SQLAlchemy's attributes, and of ours
_ABSENT = object()


class Checkpoint:
    """The fields, children, value objects and pending events of an aggregate at one moment.

    Other aggregates and services are referenced but not restored, because they are shared: a
    restored id generator would repeat its ids. "Refused commands" in
    ``docs/reference/aggregate-state.md`` lists what counts as a service.
    """

    def __init__(self, aggregate: AggregateRoot) -> None:
        self.aggregate = aggregate
        self._parts = _parts_of(aggregate)
        pending = pending_state(aggregate)
        self._events = pending.events.mark()
        self._operations = copy.copy(pending.operations) if pending.operations else None
        self._broken_rule_count = len(pending.broken_rules)
        self._versions = pending.versions
        self._had_row = getattr(vars(aggregate).get(ORM_STATE), "has_identity", False)

    def has_changed(self) -> bool:
        """Return whether a value has been replaced, added or removed, or an event collected."""
        if not _are_identical(self._events, self.aggregate.triggered_events.mark()):
            return True
        return any(part.has_changed() for part in self._parts)

    def restore(self) -> None:
        """Undo the changes. If the aggregate is in a session, roll that back first."""
        mapped = [part for part in self._parts if isinstance(part, _MappedObject)]
        for part in self._parts:
            if not isinstance(part, _MappedObject):
                part.restore()
        for mapped_part in mapped:
            mapped_part.note_expiry()
            mapped_part.restore()
        # Validators of relationships must see the old columns, and may then change them.
        for mapped_part in mapped:
            mapped_part.restore_relationships()
        for mapped_part in mapped:
            mapped_part.restore()
            mapped_part.restore_history()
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
        self._nested = {
            name: value
            for name, value in self._fields.items()
            if type(value) not in _SCALARS and not _is_service_field(instance, name, value)
        }
        self.transient_collections: list[_Container] = []  # restored, unlike their items
        if self._nested and hasattr(type(instance), "__transient__"):
            for name in transient_names(type(instance)):
                value = self._nested.pop(name, None)
                if isinstance(value, _CONTAINERS):
                    self.transient_collections.append(_Container(value))
        self.values: Collection[Any] = self._nested.values()

    def has_changed(self) -> bool:
        return bool(self._changed_names())

    def restore(self) -> None:
        for name in self._changed_names():
            self._restore_field(name)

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


class _MappedObject(_Object):
    """An object that SQLAlchemy maps. If a rollback expires it, the database has its old values."""

    def __init__(self, instance: object) -> None:
        super().__init__(instance)
        state = vars(instance)[ORM_STATE]
        self._state = state
        self._had_row = state.has_identity
        self._history = dict(state.committed_state)
        self._expired_names = set(state.expired_attributes)
        self._is_expired = False
        self._collections: dict[str, Collection[Any]] = {}
        for name, value in self._nested.items():
            relationship = state.mapper.relationships.get(name)
            if relationship is not None and relationship.uselist:
                self._collections[name] = _plain_copy(value)
        self._nested.update(self._collections)  # only SQLAlchemy may change the original ones

    def has_changed(self) -> bool:
        return super().has_changed() or any(map(self._has_other_members, self._collections))

    def note_expiry(self) -> None:
        state = self._state
        has_expired = state.expired or not state.expired_attributes <= self._expired_names
        self._is_expired = state.has_identity and has_expired

    def restore(self) -> None:
        mapper = self._state.mapper
        changed = self._changed_names()
        for name in changed:
            if name in mapper.relationships:
                continue
            if name not in mapper.attrs or self._is_restorable(name):
                self._restore_field(name)
        for name in filter(self._is_restorable, changed):
            # Changes in place are tracked from the assignment of a composite or a Mutable on.
            value = self._fields.get(name)
            if value is not None and (name in mapper.composites or hasattr(value, "coerce")):
                vars(self._instance).pop(name, None)
                setattr(self._instance, name, value)

    def restore_relationships(self) -> None:
        """Assign them, so that SQLAlchemy updates backrefs and no longer sees orphans."""
        instance = self._instance
        for name, relationship in self._state.mapper.relationships.items():
            if not self._is_restorable(name):
                continue
            current = vars(instance).get(name)
            if name in self._collections:
                if self._has_other_members(name):
                    setattr(instance, name, self._collections[name])
            elif name in self._fields:
                if current is not self._fields[name]:
                    setattr(instance, name, self._fields[name])
            else:
                if current is not None and not self._state.has_identity:
                    empty = type(_plain_copy(current))() if relationship.uselist else None
                    setattr(instance, name, empty)
                vars(instance).pop(name, None)

    def restore_history(self) -> None:
        """Make the next flush write what it would have written at the checkpoint."""
        if self._is_expired:
            return
        state = self._state
        state.committed_state.clear()
        state.committed_state.update(self._history)
        state.expired_attributes.clear()
        state.expired_attributes.update(self._expired_names - vars(self._instance).keys())

    def _is_restorable(self, name: str) -> bool:
        state = self._state
        if not state.has_identity:
            return not (self._had_row and name == "version")  # its INSERT was rolled back
        was_only_loaded = name not in self._fields and name not in state.committed_state
        return not (self._is_expired or was_only_loaded)

    def _has_other_members(self, name: str) -> bool:
        saved = self._collections[name]
        current = vars(self._instance).get(name, ())
        if isinstance(saved, set):
            return set(map(id, saved)) != set(map(id, current))
        return not _are_identical(_items_of(saved), _items_of(current))


def _part_for(instance: object) -> _Object:
    is_mapped = ORM_STATE in getattr(instance, "__dict__", ())
    return _MappedObject(instance) if is_mapped else _Object(instance)


def _parts_of(aggregate: AggregateRoot) -> list[_Container | _Object]:
    root = _part_for(aggregate)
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
            part = _part_for(value)
            if _is_entity_class(kind) or _LOCKS.isdisjoint(map(type, part.values)):
                parts += [part, *part.transient_collections]
                queue.extend(part.values)
        elif isinstance(value, _CONTAINERS):
            parts.append(_Container(value))
            queue.extend(parts[-1].values)
        elif isinstance(value, tuple | frozenset):
            queue.extend(value)
    return parts


def _is_entity_class(kind: type) -> bool:
    return issubclass(kind, Entity) or hasattr(kind, "__mapper__")


def _is_service_field(owner: object, name: str, value: object) -> bool:
    """Return whether an unmapped field of an entity holds neither an entity nor a value."""
    kind = type(value)
    if kind.__eq__ is not object.__eq__ or _is_entity_class(kind):
        return False
    state = getattr(owner, "__dict__", {}).get(ORM_STATE)
    return isinstance(owner, Entity) if state is None else name not in state.mapper.attrs


@functools.lru_cache(maxsize=1000)
def _is_model_class(kind: type, root_type: type) -> bool:
    """Return whether instances hold an aggregate's data, unlike a logger or a client."""
    if issubclass(kind, (AggregateRoot, enum.Enum, type, tuple, frozenset, *_CONTAINERS)):
        return False
    package = kind.__module__.partition(".")[0]
    if package == root_type.__module__.partition(".")[0] or hasattr(kind, "__mapper__"):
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
    fields = {name: value for name, value in attributes.items() if not name.startswith(_INTERNAL)}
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


def _plain_copy(collection: Collection[Any]) -> Collection[Any]:
    if isinstance(collection, dict):
        return dict(collection)
    return set(collection) if isinstance(collection, set) else list(collection)


def _are_identical(first: Collection[object], second: Collection[object]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))
