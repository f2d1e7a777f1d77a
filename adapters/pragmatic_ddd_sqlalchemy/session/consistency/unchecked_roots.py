"""Advances the version of a root whose children a plain session changes, without checking it.

Nothing retries a plain session, so two transactions that each add a comment to one post must not
conflict. The new version still makes ``expect_version`` and every later checked write notice them.

Each flush records those roots. After the commit's last flush, one UPDATE advances the ones that
the transaction has not written anyway. So the version rises only once, and no rollback of a
savepoint has to undo it.
"""

import functools
import operator
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import (
    MANYTOONE,
    Mapper,
    PassiveFlag,
    Session,
    attributes,
    class_mapper,
    object_mapper,
)

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.invariants import has_invariants
from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.session.consistency.root_changes import (
    ExpectedVersions,
    RootChanges,
    UncheckedRoots,
)
from pragmatic_ddd_sqlalchemy.session.consistency.versioning import version_key
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ChangedRoots,
    has_changed_column,
    has_children,
    is_under_invariants,
)
from pragmatic_ddd_sqlalchemy.session.structure.hidden_rows import get_even_if_hidden
from pragmatic_ddd_sqlalchemy.session.structure.loading import MAX_KEYS
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import has_hook

AnyMapper = Mapper[Any]
Key = tuple[Any, ...]
Roots = dict[Identity, State | None]  # each with its state, if it is loaded


def note_unchecked_roots(stack: FrameStack, found: ChangedRoots) -> ChangedRoots:
    """Record the roots that need no check, and return the rest of a search's result."""
    session = found.session
    checked = ChangedRoots(session)
    unchecked = stack.top.parts[UncheckedRoots]
    added: Roots = {}
    for state, root in found.roots.items():
        needs_check = has_invariants(root) or state in stack.parts[ExpectedVersions]
        if state.key is not None and not needs_check and _is_counted(state.mapper, state.key):
            added[state.key] = state
        else:
            checked.roots[state] = root
    new = _new_identities(session) if found.unloaded else ()
    for identity in found.unloaded:
        if is_under_invariants(identity[0]):
            checked.unloaded[identity] = None
        elif identity in new:
            continue  # on MySQL, locking its missing row would block the INSERT of other rows
        elif _can_stay_unloaded(identity):
            added[identity] = None
        else:
            unchecked.parents_to_load[identity] = None
    unwritten = _unwritten(stack, added)
    _lock_before_children(session, stack, unwritten)
    unchecked.add(unwritten)
    return checked


def load_parents(session: Session, stack: FrameStack) -> Iterator[ChangedRoots]:
    """Load the recorded parents that are needed as objects, and yield the roots to check."""
    for found in roots_of_unloaded(session, stack.top.parts[UncheckedRoots].parents_to_load):
        for root in filter(has_hook, found.roots.values()):
            attributes.flag_dirty(root)  # the next flush calls the hook
        yield note_unchecked_roots(stack, found)


def roots_of_unloaded(session: Session, parents: dict[Identity, None]) -> Iterator[ChangedRoots]:
    """Load parents until none is left, and yield the roots of each. The caller may add more."""
    while parents:
        (kind, key, token), _ = parents.popitem()
        if is_unversioned_root(kind):
            continue
        parent = get_even_if_hidden(session, kind, key, token)
        if parent is not None:
            found = ChangedRoots(session)
            found.add(parent)
            yield found


def advance_unchecked_roots(session: Session, stack: FrameStack) -> None:
    """Advance the recorded roots, after the commit's last flush. No savepoint may be open."""
    if UncheckedRoots not in stack.top.parts:
        return
    unchecked = stack.top.parts[UncheckedRoots]
    recorded = {
        identity: state or _state_in(session, identity)
        for identity, state in unchecked.roots.items()
    }
    roots = _unwritten(stack, recorded)
    # An UPDATE locks its rows in any order, so two that share several roots could deadlock.
    if len(roots) > 1 or _may_be_loaded_under_another_key(session, roots):
        roots = _unwritten(stack, _lock_and_find(session, roots))
    for mapper, keys in _batches(roots):
        statement = sa.update(_version_column(mapper).table).where(_has_key(mapper, keys))
        _connection(session, mapper).execute(statement.values(_next_version(mapper)))
    for identity, state in roots.items():
        _advance_in_memory({state, _state_in(session, identity)})
    unchecked.written.update(roots)
    unchecked.roots.clear()


def is_unversioned_root(kind: type) -> bool:
    """Return whether a class is a root, and neither it nor a subclass has a version."""
    mappers = class_mapper(kind).self_and_descendants
    return issubclass(kind, AggregateRoot) and not any(map(version_key, mappers))


def _new_identities(session: Session) -> set[Identity]:
    parents = (new for new in session.new if has_children(object_mapper(new)))
    return {object_mapper(new).identity_key_from_instance(new) for new in parents}


def _is_counted(mapper: AnyMapper, identity: Identity) -> bool:
    """Return whether an UPDATE can advance a row. Only the ORM finds the row of a shard."""
    return identity[2] is None and _has_counter(mapper)


@functools.lru_cache(maxsize=1000)
def _has_counter(mapper: AnyMapper) -> bool:
    """Return whether the version is an integer that the ORM assigns, in the key's table."""
    column = mapper.version_id_col
    return (
        isinstance(column, sa.Column)
        and (mapper.concrete or column is mapper.base_mapper.version_id_col)
        and isinstance(getattr(column.type, "impl_instance", column.type), sa.Integer)
        and callable(mapper.version_id_generator)
        and all(part.table is column.table for part in mapper.primary_key)
    )


def _can_stay_unloaded(identity: Identity) -> bool:
    kind = identity[0]
    if not issubclass(kind, AggregateRoot):
        return False
    mapper = class_mapper(kind)
    hooks = {member.class_.trigger_data_sync_hook for member in mapper.self_and_descendants}
    return hooks == {AggregateRoot.trigger_data_sync_hook} and _is_counted(mapper, identity)


def _unwritten(stack: FrameStack, roots: Roots) -> Roots:
    return {
        identity: state
        for identity, state in roots.items()
        if not _is_written(stack, identity, state)
    }


def _is_written(stack: FrameStack, identity: Identity, state: State | None) -> bool:
    """Return whether a checked write has advanced a root, or will do so."""
    return any(
        identity in frame.parts[UncheckedRoots].written
        or (state is not None and state in frame.writes)
        or state in frame.parts[RootChanges].to_write
        for frame in stack.frames
    )


def _lock_before_children(session: Session, stack: FrameStack, roots: Roots) -> None:
    """Lock the roots where inserting a child takes a shared lock on its parent.

    Two transactions with that lock would deadlock at their UPDATE.
    """
    to_lock = {
        identity: state
        for identity, state in roots.items()
        if not any(identity in frame.parts[UncheckedRoots].roots for frame in stack.frames)
        and (state is None or not _is_about_to_be_updated(state))
    }
    for mapper, keys in _batches(to_lock):
        connection = _connection(session, mapper)
        if transactions_of(connection.dialect).foreign_keys_block_updates:
            _lock(connection, mapper, keys)


def _is_about_to_be_updated(state: State) -> bool:
    """Return whether the flush updates a root anyway, which it does before its children."""
    return has_changed_column(state) or any(
        relationship.direction is MANYTOONE
        and relationship.key in state.committed_state
        and attributes.get_history(
            state.obj(), relationship.key, PassiveFlag.PASSIVE_NO_INITIALIZE
        ).has_changes()
        for relationship in state.mapper.relationships
    )


def _may_be_loaded_under_another_key(session: Session, roots: Roots) -> bool:
    """A child can spell its root's key differently, as "7" for 7."""
    kinds = tuple(identity[0] for identity, state in roots.items() if state is None)
    return bool(kinds) and any(isinstance(instance, kinds) for instance in session)


def _lock_and_find(session: Session, roots: Roots) -> Roots:
    """Lock the roots, and return them under their stored keys."""
    found: Roots = {identity: state for identity, state in roots.items() if state is not None}
    for mapper, keys in _batches(roots):
        for key in _lock(_connection(session, mapper), mapper, keys):
            identity = mapper.identity_key_from_primary_key(tuple(key))
            found.setdefault(identity, _state_in(session, identity))
    return found


def _advance_in_memory(states: Iterable[State | None]) -> None:
    """Add one to the loaded version. Adopting the stored one would hide that a root is stale."""
    for state in filter(None, states):
        root = state.obj()
        key = version_key(state.mapper)
        if root is not None and key is not None and isinstance(state.dict.get(key), int):
            attributes.set_committed_value(root, key, state.dict[key] + 1)


def _next_version(mapper: AnyMapper) -> dict[sa.Column[Any], sa.ColumnElement[Any]]:
    """Keep the columns with ``onupdate``, whose new values a loaded root would not learn."""
    version = _version_column(mapper)
    kept: dict[sa.Column[Any], sa.ColumnElement[Any]] = {
        column: column for column in version.table.columns if column.onupdate is not None
    }
    return kept | {version: version + 1}


def _lock(connection: sa.Connection, mapper: AnyMapper, keys: list[Key]) -> Sequence[sa.Row[Any]]:
    """Take the lock that an UPDATE would, and return the keys as they are stored."""
    query = sa.select(*mapper.primary_key).where(_has_key(mapper, keys))
    query = query.order_by(*mapper.primary_key).with_for_update(key_share=True)
    return connection.execute(query).all()


def _batches(identities: Iterable[Identity]) -> Iterator[tuple[AnyMapper, list[Key]]]:
    """Group keys by class, in the same order in every transaction to prevent deadlocks."""
    by_kind: dict[type, list[Key]] = defaultdict(list)
    for kind, key, _ in sorted(identities, key=repr):
        by_kind[kind].append(key)
    for kind, keys in by_kind.items():
        for start in range(0, len(keys), MAX_KEYS):
            yield class_mapper(kind), keys[start : start + MAX_KEYS]


def _has_key(mapper: AnyMapper, keys: list[Key]) -> sa.ColumnElement[bool]:
    """Bind each value with the type of its column, as the child's INSERT has done."""
    columns = mapper.primary_key
    bound = [
        list(map(sa.literal, key, (column.type for column in columns), strict=True)) for key in keys
    ]
    if len(columns) == 1:
        return columns[0].in_([key[0] for key in bound])
    # MariaDB may scan, and so lock, the whole table for a list of tuples.
    return sa.or_(*(sa.and_(*map(operator.eq, columns, key, strict=True)) for key in bound))


def _version_column(mapper: AnyMapper) -> sa.Column[Any]:
    return cast("sa.Column[Any]", mapper.version_id_col)  # ``_has_counter`` has checked it


def _connection(session: Session, mapper: AnyMapper) -> sa.Connection:
    return session.connection(bind_arguments={"mapper": mapper, "clause": sa.update(mapper)})


def _state_in(session: Session, identity: Identity) -> State | None:
    root: object = session.identity_map.get(identity)
    return None if root is None else attributes.instance_state(root)
