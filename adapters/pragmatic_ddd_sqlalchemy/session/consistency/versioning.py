"""Version-checked writes of aggregates: tracks them, and forces one if a flush would skip it.

The version check orders the events of an aggregate, so every aggregate with events needs one.
SQLAlchemy does not update the root's row if nothing, or only a child, has changed.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Self, cast
from weakref import WeakKeyDictionary

import attrs
from sqlalchemy import Column, Connection, Select, select, update
from sqlalchemy.orm import (
    ColumnProperty,
    LoaderCallableStatus,
    Mapper,
    attributes,
    object_mapper,
)
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd.domain import AggregateRoot, Saga
from pragmatic_ddd.domain.aggregate import version_mismatch
from pragmatic_ddd.domain.invariants import has_invariants
from pragmatic_ddd.domain.pending import read_loaded_versions_with
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import MapperEvent, add_listener
from pragmatic_ddd_sqlalchemy.session.consistency.rereading import forget_queries
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import (
    ExpectedVersions,
    RootChanges,
    UncheckedRoots,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, State
from pragmatic_ddd_sqlalchemy.session.state.frames import Write
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    forget_mappings,
    has_children,
    report_repetition,
)
from pragmatic_ddd_sqlalchemy.session.structure.composites import is_modified
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession
from pragmatic_ddd_sqlalchemy.session.tracking.work import SessionWork

AnyMapper = Mapper[Any]

_ABSENT = object()


@attrs.define(eq=False)
class EarlierVersions:
    """The versions that the writes of one transaction or savepoint have replaced.

    Attributes:
        loaded: For each updated root's identity, its version before these writes.
        removed: For each deleted root's identity, the version of its deletion.
    """

    loaded: dict[Identity, object] = attrs.field(factory=dict)
    removed: dict[object, object] = attrs.field(factory=dict)

    def absorb(self, released: Self) -> None:
        for identity, version in released.loaded.items():
            self.loaded.setdefault(identity, version)
        self.removed |= released.removed


@attrs.define(eq=False)
class StartedSaga:
    """The saga that a starting event has created, whose instance is recorded already."""

    saga: Saga | None = None


class _VersionsBeforeInsert(WeakKeyDictionary[State, object]):
    """The versions that new aggregates get back if their INSERT is rolled back."""


class _VersionsBeforeUpdate(dict[State, object]):
    """The versions of the aggregates whose UPDATE is running."""


@functools.cache
def track_writes() -> None:
    """Register the mapper listeners that report writes to outbox sessions."""
    listeners: dict[MapperEvent, Callable[..., None]] = {
        "before_insert": _before_insert,
        "after_insert": _after_insert,
        "before_update": _before_update,
        "after_update": _after_update,
    }
    for name, listener in listeners.items():
        add_listener(AggregateRoot, name, listener, propagate=True)
    # With these options, SQLAlchemy adds no wrapper, so a restoration can tell them from a user's.
    for name, listener in (("before_delete", _before_delete), ("after_delete", _after_delete)):
        add_listener(AggregateRoot, name, listener, propagate=True, raw=True, retval=True)
    add_listener(Mapper, "after_configured", forget_mappings)
    add_listener(Mapper, "after_configured", forget_queries)
    report_repetition()
    read_loaded_versions_with(_version_at_load)


@functools.lru_cache(maxsize=1000)
def version_key(mapper: AnyMapper) -> str | None:
    """Return the attribute that holds the version; ``None`` for a class without one."""
    if mapper.version_id_col is None:
        return None
    return mapper.get_property_by_column(mapper.version_id_col).key


def version_of(aggregate: AggregateRoot, state: State, write: Write | None) -> int:
    """Return the version that was written, or 0 for an unversioned class.

    A deletion counts as a change, so its version is the last version plus one.

    Raises:
        UnitOfWorkError: The version is not a positive integer.
    """
    key = version_key(state.mapper)
    if key is None:
        return 0
    if write is not None and write.version is not None:
        version = write.version
    else:
        version = attributes.get_attribute(aggregate, key)
        version = _next(version) if state.deleted else version
    if not isinstance(version, int) or version < 1:
        raise UnitOfWorkError(
            f"the version of {type(aggregate).__name__} must be a positive integer to store its "
            f"events, got {version!r}"
        )
    return version


def restore_version(work: SessionWork, aggregate: AggregateRoot) -> None:
    """Restore an aggregate's version if its INSERT was rolled back."""
    state: State = attributes.instance_state(aggregate)
    key = version_key(state.mapper)
    versions = work.transaction_parts[_VersionsBeforeInsert]
    if key is None or state not in versions:
        return
    before = versions.pop(state)
    if before is _ABSENT:
        state.dict.pop(key, None)
    else:
        attributes.set_committed_value(aggregate, key, before)


def touch(aggregate: AggregateRoot) -> None:
    """Force a versioned write of an aggregate's row at the next flush. Idempotent.

    Raises:
        UnitOfWorkError: The database generates the version, and there is no column to update.
    """
    state: State = attributes.instance_state(aggregate)
    mapper = state.mapper
    key = version_key(mapper)
    if callable(mapper.version_id_generator) and key is not None:
        # The old version goes into the WHERE clause, as with any other change.
        for version in _unchanged(aggregate, state, key):
            attributes.set_attribute(aggregate, key, mapper.version_id_generator(version))
    else:
        key = _touchable_key(mapper)
        attributes.get_attribute(aggregate, key)
        attributes.flag_modified(aggregate, key)


def _unchanged(aggregate: AggregateRoot, state: State, key: str) -> Sequence[object]:
    """Return the attribute's value in a sequence, which is empty if the value has changed."""
    if key in state.committed_state:  # may have been set to the same value, as by merge()
        return attributes.get_history(aggregate, key).unchanged or ()
    return (attributes.get_attribute(aggregate, key),)


def _touchable_key(mapper: AnyMapper) -> str:
    for prop in mapper.column_attrs:
        if _is_touchable(prop, mapper):
            return prop.key
    raise UnitOfWorkError(
        f"{mapper.class_.__name__} has a database-generated version, so it needs a "
        "plain column for the UPDATE that increments the version when nothing else has changed"
    )


def _is_touchable(prop: ColumnProperty[Any], mapper: AnyMapper) -> bool:
    column = prop.columns[0]
    return (
        isinstance(column, Column)
        and column is not mapper.version_id_col
        and not (column.primary_key or column.computed or column.identity)
        and column.onupdate is None
        and column.server_onupdate is None
    )


def _work_of(state: State) -> SessionWork | None:
    session = state.session
    return session.outbox_work if isinstance(session, OutboxSession) else None


def _before_insert(mapper: AnyMapper, _: Connection, aggregate: AggregateRoot) -> None:
    state: State = attributes.instance_state(aggregate)
    work, key = _work_of(state), version_key(mapper)
    if work is not None and key is not None:
        work.transaction_parts[_VersionsBeforeInsert].setdefault(
            state, state.dict.get(key, _ABSENT)
        )
        if not state.dict.get(key) or mapper.version_id_generator is not False:
            # Otherwise this version is written if the flush reuses the row of a deleted aggregate.
            state.dict.pop(key, None)
            state.committed_state.pop(key, None)


def _after_insert(mapper: AnyMapper, connection: Connection, aggregate: AggregateRoot) -> None:
    state: State = attributes.instance_state(aggregate)
    work = _work_of(state)
    if work is not None:
        if work.stack is not None and any(
            frame.parts[EarlierVersions].removed for frame in work.stack.frames
        ):
            _continue_version(connection, work.stack, aggregate)
        version = _loaded_version(mapper, state)
        _note_write(work, aggregate, connection, version, is_new=True)
        if isinstance(aggregate, Saga) and aggregate is not work.session_parts[StartedSaga].saga:
            work.attachment.writer.note_saga_start(connection, aggregate)


def _continue_version(connection: Connection, stack: FrameStack, aggregate: AggregateRoot) -> None:
    """Give a replacement the version that it would have if no flush had deleted the old row.

    At version 1, its events would precede the earlier ones, and a stale write could succeed.
    """
    mapper = object_mapper(aggregate)
    key = version_key(mapper)
    column = mapper.version_id_col
    identity = mapper.identity_key_from_instance(aggregate)
    found = [frame.parts[EarlierVersions].removed.get(identity) for frame in stack.frames]
    versions = [version for version in found if isinstance(version, int)]
    if versions and key is not None and column is not None and not _has_no_counter(mapper):
        parts = zip(mapper.primary_key, identity[1], strict=True)
        statement = update(column.table).where(*(part == value for part, value in parts))
        connection.execute(statement.values({column: versions[-1]}))
        attributes.set_committed_value(aggregate, key, versions[-1])


def _before_update(mapper: AnyMapper, connection: Connection, aggregate: AggregateRoot) -> None:
    state: State = attributes.instance_state(aggregate)
    work = _work_of(state)
    if work is not None:
        work.transaction_parts[_VersionsBeforeUpdate][state] = _committed_version(mapper, state)
        if work.has_invariants and has_invariants(aggregate) and has_children(mapper):
            _check_snapshot_is_current(connection, work, state)


def _check_snapshot_is_current(connection: Connection, work: SessionWork, state: State) -> None:
    """Reject the first write of a root that is newer than the children that MySQL would return.

    ``FOR UPDATE`` reads the latest row, so the version check passes, while the children still come
    from the transaction's snapshot. Locking them too would lock gaps, and cause deadlocks.
    """
    loaded = work.transaction_parts[_VersionsBeforeUpdate][state]
    is_locked = work.stack is not None and work.stack.write_of(state) is not None
    may_differ = transactions_of(connection.dialect).locks_beyond_snapshot
    if not may_differ or is_locked or loaded is None or (query := _version_query(state)) is None:
        return
    visible = connection.scalar(query)
    if visible != loaded:
        raise StaleDataError(
            f"{state.class_.__name__} {state.identity} was loaded with version {loaded}, but this "
            f"transaction reads version {visible}: roll back and retry"
        )


def _after_update(mapper: AnyMapper, connection: Connection, aggregate: AggregateRoot) -> None:
    """Record the write, if there was one. SQLAlchemy calls this for every dirty instance."""
    state: State = attributes.instance_state(aggregate)
    work = _work_of(state)
    if work is not None:
        before = work.transaction_parts[_VersionsBeforeUpdate].pop(state, None)
        version = _loaded_version(mapper, state)
        _check_version_not_lower(aggregate, before, version)
        if work.stack is not None and state.key is not None:
            work.stack.frames[-1].parts[EarlierVersions].loaded.setdefault(state.key, before)
        if version != before or (
            _has_no_counter(mapper) and is_modified(aggregate, include_collections=False)
        ):
            _note_write(work, aggregate, connection, version)


def _before_delete(_mapper: AnyMapper, connection: Connection, state: State) -> None:
    aggregate = cast("AggregateRoot", state.obj())
    work = _work_of(state)
    if work is not None and work.stack is not None:
        work.attachment.writer.note_removal(work.stack, aggregate)
        if not connection.dialect.supports_sane_multi_rowcount:
            _check_version_to_delete(connection, state)


def _check_version_to_delete(connection: Connection, state: State) -> None:
    """With asyncpg, SQLAlchemy ignores a conflict if a flush deletes several rows of a table."""
    query = _version_query(state)
    loaded = _committed_version(state.mapper, state)
    if query is None or loaded is None or not state.mapper.base_mapper.confirm_deleted_rows:
        return
    if connection.scalar(query.with_for_update()) != loaded:
        raise StaleDataError(
            f"{state.class_.__name__} {state.identity} no longer has version {loaded}, so it was "
            "not deleted: roll back and retry"
        )


def _version_query(state: State) -> Select[Any] | None:
    mapper = state.mapper
    if mapper.version_id_col is None:
        return None
    key = zip(mapper.primary_key, state.identity or (), strict=True)
    query = select(mapper.version_id_col).select_from(mapper.persist_selectable)
    return query.where(*(part == value for part, value in key))


def _after_delete(mapper: AnyMapper, connection: Connection, state: State) -> None:
    aggregate = cast("AggregateRoot", state.obj())
    work = _work_of(state)
    if work is not None:
        version = _next(_committed_version(mapper, state))
        if work.stack is not None:
            work.stack.top.parts[EarlierVersions].removed[state.key] = version
        _note_write(work, aggregate, connection, version)


def _note_write(
    work: SessionWork,
    aggregate: AggregateRoot,
    connection: Connection,
    version: object,
    *,
    is_new: bool = False,
) -> None:
    stack = work.stack
    if stack is None:
        return
    state: State = attributes.instance_state(aggregate)
    stack.note_write(state, Write(connection, version, len(aggregate.triggered_events), is_new))
    if has_invariants(aggregate):
        stack.top.parts[RootChanges].to_check[state] = aggregate
    elif not work.protection.is_on and has_children(state.mapper):
        identity = state.key or state.mapper.identity_key_from_instance(aggregate)
        stack.top.parts[UncheckedRoots].written.add(identity)


def _loaded_version(mapper: AnyMapper, state: State) -> object:
    """Return the version that the flush wrote; ``None`` while only the database knows it."""
    key = version_key(mapper)
    return None if key is None else state.dict.get(key)


def _committed_version(mapper: AnyMapper, state: State) -> object:
    key = version_key(mapper)
    if key is None:
        return None
    if key in state.committed_state:
        before = state.committed_state[key]
        return None if before is LoaderCallableStatus.NO_VALUE else before
    if key in state.dict:
        return state.dict[key]
    history = attributes.get_history(state.obj(), key)
    return next(iter(history.deleted or history.unchanged or ()), None)


def _version_at_load(aggregate: AggregateRoot) -> object:
    """Return the version before the writes of the transaction, or of its joined command."""
    state: State = attributes.instance_state(aggregate)
    work = _work_of(state)
    stack = None if work is None else work.stack
    if state.key is None or (stack is not None and stack.has_inserted(state)):
        return 0
    if version_key(state.mapper) is None:  # a repository may advance a plain column
        return aggregate.version if "version" in state.mapper.column_attrs else None
    if work is not None:  # so that even a plain session's commit detects a later change
        work.transaction_parts[ExpectedVersions][state] = aggregate
    for frame in () if stack is None else stack.frames[stack.first_frame :]:
        loaded = frame.parts[EarlierVersions].loaded
        if state.key in loaded:
            return loaded[state.key]
    return _committed_version(state.mapper, state)


def _check_version_not_lower(aggregate: AggregateRoot, before: object, version: object) -> None:
    if isinstance(before, int) and isinstance(version, int) and version < before:
        error = version_mismatch(aggregate, expected=version, actual=before)
        if version == 0:
            error.add_note("mark_new() assigns version 0, so call it only on a copy")
        raise error


def _has_no_counter(mapper: AnyMapper) -> bool:
    return mapper.version_id_col is None or mapper.version_id_generator is False


def _next(version: object) -> object:
    return version + 1 if isinstance(version, int) else version
