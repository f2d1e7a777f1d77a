"""What the core reads from SQLAlchemy's objects and restores in them, without importing it.

This is not in the adapter, because a program may map its aggregates and use the core's units of
work without importing that. The adapter's ``instrumentation`` package lists the private names.
"""

# ruff: noqa: ANN401  # the objects are the application's, or SQLAlchemy's

import contextlib
import copy
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

ORM_STATE = "_sa_instance_state"  # the attribute in which SQLAlchemy keeps an InstanceState
STATE_PREFIX = "_sa_"  # of SQLAlchemy's attributes, and of ours
PROXY_PREFIX = "_AssociationProxy_"
UNIQUE = "pragmatic_ddd.unique"  # key in Column.info: unique, although no constraint says so


def mapper_of(instance_or_class: object) -> Any:
    return getattr(instance_or_class, "__mapper__", None)


def is_mapped(instance_or_class: object) -> bool:
    return hasattr(instance_or_class, "__mapper__")


def is_unmapped_subclass(cls: type) -> bool:
    return is_mapped(cls) and "__mapper__" not in vars(cls)


def is_declarative(cls: type) -> bool:
    """Return whether a declarative base provides the fields and constructor."""
    return hasattr(cls, "_sa_registry")


def mapped_columns(cls: type) -> Any:
    return getattr(mapper_of(cls), "columns", {})


def key_columns(instance_or_class: object) -> Sequence[Any]:
    return getattr(mapper_of(instance_or_class), "primary_key", ())


def key_of(instance: object) -> tuple[object, ...]:
    return tuple(mapper_of(instance).primary_key_from_instance(instance))


def id_columns(instance: object) -> Sequence[Any]:
    """Return the columns of the attribute ``id``; none for a property or a synonym."""
    return getattr(mapper_of(instance).column_attrs.get("id"), "columns", ())


def is_unique(column: Any) -> bool:
    """Return whether a column is declared to identify a row on its own."""
    return bool(
        getattr(column, "unique", False)
        or getattr(column, "autoincrement", False) is True
        or getattr(column, "identity", None) is not None
        or getattr(column, "info", {}).get(UNIQUE)
    )


def assign_column_defaults(instance: object) -> None:
    for name, column in mapped_columns(type(instance)).items():
        default = getattr(column, "default", None)
        if default is None or name == "version" or getattr(instance, name) is not None:
            continue
        if default.is_scalar:
            setattr(instance, name, copy.deepcopy(default.arg))
        elif default.is_callable:
            with contextlib.suppress(AttributeError):  # it needs the context of the INSERT
                setattr(instance, name, default.arg(None))


def orm_state(instance: object) -> Any:
    return getattr(instance, "__dict__", {}).get(ORM_STATE)


def has_row(instance: object) -> bool:
    return getattr(orm_state(instance), "has_identity", False)


def is_in_session(instance: object) -> bool:
    return bool(getattr(orm_state(instance), "session_id", None))


def session_of(instance: object) -> Any:
    return getattr(orm_state(instance), "session", None)


def safe_when_unloaded(describe: Callable[[Any], str]) -> Callable[[Any], str]:
    """Wrap a ``__repr__`` so that it shows the primary key if the ORM cannot load an attribute."""

    @functools.wraps(describe)
    def describe_safely(self: object) -> str:
        state = vars(self).get(ORM_STATE)
        if state is None or state.identity is None or not state.unloaded:
            try:
                return describe(self)
            except AttributeError as error:
                if state is None or error.name != "id" or error.obj is not self:
                    raise
            # The class inherits the field id, but its primary key has another name.
            parts = state.mapper.primary_key_from_instance(self)
            return f"{type(self).__name__}(id={parts[0] if len(parts) == 1 else parts!r})"
        # An AsyncSession cannot load implicitly, and trying to may cost it the connection.
        if not (state.expired_attributes and state.async_session):
            with contextlib.suppress(Exception):  # detached, deleted, or the transaction has failed
                return describe(self)
        key = state.identity[0] if len(state.identity) == 1 else state.identity
        return f"{type(self).__name__}(id={key!r}, <not loaded>)"

    return describe_safely


class MappedObject:
    """A mapped object in a checkpoint. If a rollback expires it, its row has the old values."""

    def __init__(self, instance: object, fields: Mapping[str, Any]) -> None:
        state = orm_state(instance)
        self._instance = instance
        self._fields = fields
        self._state = state
        self._had_row = state.has_identity
        self._history = dict(state.committed_state)
        self._expired_names = set(state.expired_attributes)
        self._is_expired = False
        self._collections: dict[str, Collection[Any]] = {}

    def maps(self, name: str) -> bool:
        return name in self._state.mapper.attrs

    def copy_collections(self, fields: Mapping[str, Any]) -> Mapping[str, Collection[Any]]:
        """Keep and return copies of the relationships: only SQLAlchemy may change the originals."""
        for name, value in fields.items():
            relationship = self._state.mapper.relationships.get(name)
            if relationship is not None and relationship.uselist:
                self._collections[name] = _plain_copy(value)
        return self._collections

    def has_other_members(self) -> bool:
        return any(map(self._has_other_members, self._collections))

    def note_expiry(self) -> None:
        state = self._state
        has_expired = state.expired or not state.expired_attributes <= self._expired_names
        self._is_expired = state.has_identity and has_expired

    def restore_fields(self, changed: Sequence[str], restore_field: Callable[[str], None]) -> None:
        mapper = self._state.mapper
        for name in changed:
            if name in mapper.relationships:
                continue
            if name not in mapper.attrs or self._is_restorable(name):
                restore_field(name)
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
        kind = set if isinstance(saved, set) else list
        return kind(_member_ids(saved)) != kind(_member_ids(current))


def _plain_copy(collection: Collection[Any]) -> Collection[Any]:
    if isinstance(collection, dict):
        return dict(collection)
    return set(collection) if isinstance(collection, set) else list(collection)


def _member_ids(collection: Collection[Any]) -> list[int]:
    items = collection.items() if isinstance(collection, dict) else [collection]
    return list(map(id, itertools.chain.from_iterable(items)))
