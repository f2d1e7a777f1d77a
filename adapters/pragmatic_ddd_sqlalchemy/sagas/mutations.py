"""Stores the values that a saga method changes in place, which the ORM does not notice.

Values are compared by their pickles, which are never loaded. Unlike ``==``, that works for classes
without ``__eq__``, and distinguishes ``[1]`` from ``[True]``. A value that cannot be compared
counts as changed, because a needless UPDATE loses nothing.
"""

import contextlib
import dataclasses
import datetime as dt
import enum
import numbers
import pickle
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.mutable import MutableDict, MutableList, MutableSet
from sqlalchemy.orm import (
    CompositeProperty,
    Mapper,
    Session,
    attributes,
    class_mapper,
    object_mapper,
)

from pragmatic_ddd.domain import Saga
from pragmatic_ddd_sqlalchemy.sagas.fields import warn_of_unmapped_values, warn_once
from pragmatic_ddd_sqlalchemy.session.children import holds_children

_IMMUTABLE = (str, bytes, numbers.Number, dt.date, dt.time, dt.timedelta, uuid.UUID, enum.Enum)
_PLAIN_TYPES: dict[type, type] = {MutableDict: dict, MutableList: list, MutableSet: set}


@contextlib.contextmanager
def tracking_mutations(session: Session, saga: Saga) -> Iterator[None]:
    """Make the next flush write what the block changes in a saga and its child rows."""
    tracker = _Tracker(session, saga, _child_classes(object_mapper(saga)))
    for instance in tracker.instances():
        tracker.remember(instance)
    with tracker.listening():
        yield
    tracker.copy_composites()
    for instance in tracker.instances():
        tracker.flag_changes(instance)
        warn_of_unmapped_values(instance)


class _Snapshot(NamedTuple):
    value: object
    fingerprint: object


@attrs.frozen(eq=False)
class _Tracker:
    session: Session
    saga: Saga
    child_classes: tuple[type, ...]
    snapshots: dict[tuple[int, str], _Snapshot] = attrs.Factory(dict)
    kept_alive: list[object] = attrs.Factory(list)  # a session holds unmodified objects weakly

    def instances(self) -> list[object]:
        children = (child for child in self.session if isinstance(child, self.child_classes))
        return [self.saga, *children]

    def remember(self, instance: object) -> None:
        self.kept_alive.append(instance)
        for name, value in _mutable_values(instance):
            self.snapshots[id(instance), name] = _Snapshot(value, _fingerprint(value))

    @contextlib.contextmanager
    def listening(self) -> Iterator[None]:
        listeners: dict[str, Callable[..., None]] = {}
        if self.child_classes:
            listeners["loaded_as_persistent"] = self._remember_if_child
        if any(class_mapper(cls).composites for cls in (type(self.saga), *self.child_classes)):
            # A flush discards the composites of the rows that it writes.
            listeners["before_flush"] = lambda *_: self.copy_composites()
        with contextlib.ExitStack() as stack:
            for name, listener in listeners.items():
                sa.event.listen(self.session, name, listener)
                stack.callback(sa.event.remove, self.session, name, listener)
            yield

    def copy_composites(self) -> None:
        for instance in self.instances():
            for composite in object_mapper(instance).composites:
                _copy_to_columns(instance, composite)

    def flag_changes(self, instance: object) -> None:
        for name, value in _mutable_values(instance):
            if attributes.get_history(instance, name).has_changes():
                continue
            snapshot = self.snapshots.get((id(instance), name))
            if snapshot is not None and snapshot.value is value:
                before = snapshot.fingerprint
            else:  # it was deferred or expired, or the block has replaced and perhaps flushed it
                before = _fingerprint(self._stored_value(instance, name))
            if _fingerprint(value) != before:
                attributes.flag_modified(instance, name)

    def _remember_if_child(self, _: Session, instance: object) -> None:
        if isinstance(instance, self.child_classes):
            self.remember(instance)

    def _stored_value(self, instance: object, name: str) -> object:
        mapper = object_mapper(instance)
        key = zip(mapper.primary_key, mapper.primary_key_from_instance(instance), strict=True)
        query = sa.select(getattr(type(instance), name))
        query = query.where(*(column == value for column, value in key))
        if instance is self.saga:  # it is locked, and may be newer than MySQL's snapshot
            query = query.with_for_update(of=type(self.saga))
        with self.session.no_autoflush:
            return self.session.scalar(query)


def _child_classes(root: Mapper[Any]) -> tuple[type, ...]:
    found: set[Mapper[Any]] = set()
    pending = [root]
    while pending:
        for relationship in filter(holds_children, pending.pop().relationships):
            new = set(relationship.mapper.self_and_descendants) - found
            found |= new
            pending += new
    return tuple(mapper.class_ for mapper in found)


def _mutable_values(instance: object) -> Iterator[tuple[str, object]]:
    """Yield the loaded, writable columns of a stored object that could be changed in place."""
    state = attributes.instance_state(instance)
    if not state.persistent:  # its INSERT writes the final values
        return
    for attribute in state.mapper.column_attrs:
        value = state.dict.get(attribute.key)
        if value is None or isinstance(value, _IMMUTABLE):
            continue
        column = attribute.columns[0]
        if isinstance(column, sa.Column) and not column.primary_key and column.computed is None:
            yield attribute.key, value


def _fingerprint(value: object) -> object:
    if plain_type := _PLAIN_TYPES.get(type(value)):  # a query for the column returns that type
        value = plain_type(value)
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001  # pickling runs the code of the value's class
        return object()


def _copy_to_columns(instance: object, composite: CompositeProperty[Any]) -> None:
    """Assign the changed fields of a composite to their columns."""
    loaded = vars(instance)
    names = [attribute.key for attribute in composite.props]
    fields = _fields_of(loaded.get(composite.key))
    if len(fields) != len(names) or not loaded.keys() >= set(names):
        return
    try:
        # A constructor may convert the values of the columns, which is not a change.
        unchanged = _fields_of(composite.composite_class(*(loaded[name] for name in names)))
    except Exception:  # noqa: BLE001  # it may reject an assigned value, such as a SQL expression
        return
    for name, field, expected in zip(names, fields, unchanged, strict=False):
        if field is expected or (field == expected) is True:
            continue
        history = attributes.get_history(instance, name)
        if not history.has_changes():
            setattr(instance, name, field)
        elif field not in history.deleted:  # either the field or the column was changed last
            warn_once(
                f"{type(instance).__qualname__}.{composite.key} differs from its column {name}, "
                "and only the column is stored",
                "assign the composite after its last change, or derive it from MutableComposite",
            )


def _fields_of(value: object) -> Sequence[object]:
    if hasattr(value, "__composite_values__"):
        return tuple(value.__composite_values__())
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name) for field in dataclasses.fields(value)]
    return ()
