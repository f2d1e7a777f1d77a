"""The rule for ``refresh``, ``expire``, ``expire_all`` and a query with ``populate_existing``.

Such a call drops an aggregate's unflushed events only if it discards at least one of its changes
and leaves none, counting its children. Nothing records which change an event describes, so after a
partial discard all events stay. That is a guess, and so is either outcome of a call on a child, so
both log a warning.

A change that was flushed without an event may belong to the next event, because any lazy load can
flush in the middle of a method. It may also be unrelated. It counts as left if the call affects
only children, but not if the call affects the root.

The rule sends no SQL, because ``expire`` must work outside a greenlet and a query may be streaming.
It therefore misses a child that is in no loaded list and whose foreign key is expired.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Self
from weakref import WeakKeyDictionary

import attrs
from sqlalchemy import inspect
from sqlalchemy.orm import ONETOMANY, InstanceState, PassiveFlag, Session, attributes

from pragmatic_ddd.application.commits.unstored_events import pending_names
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import mutable_attributes
from pragmatic_ddd_sqlalchemy.session.ownership.lists import parent_mark
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.state.tracked import TrackedAggregate
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ChangedRoots,
    Relationship,
    has_children,
    holds_children,
    is_content,
    keyless_children,
    loaded_parts,
    parent_links,
)
from pragmatic_ddd_sqlalchemy.session.structure.loading import loaded_relationship

_NO_LOAD = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS


@attrs.define(eq=False)
class _FlushedParts:
    """The number of the last flush that changed each root or child in one savepoint."""

    flush_numbers: "WeakKeyDictionary[State, int]" = attrs.field(factory=WeakKeyDictionary)

    def absorb(self, released: Self) -> None:
        self.flush_numbers.update(released.flush_numbers)


def note_flushed_parts(session: Session, stack: FrameStack) -> None:
    """Record which roots and children a flush has changed. Call this in ``after_flush``."""
    # A child without its parent's key is later found among the loaded parts, which avoids a scan.
    search = ChangedRoots(session, may_load=False, find_holders=lambda *_: ())
    flush_numbers = stack.top.parts[_FlushedParts].flush_numbers
    for state in _changed_states(session, excluded=set()):
        is_part = issubclass(state.class_, AggregateRoot) or parent_links(state.mapper)
        if is_part and _is_written(state, session):
            flush_numbers[state] = stack.flush_number
            search.add(state.obj())
    for root in search.roots:
        flush_numbers[root] = stack.flush_number


@attrs.define(eq=False)
class _Holders:
    """The parents of the children that do not hold their key, such as an order's address."""

    _by_child: dict[State, set[tuple[Relationship, State]]] = attrs.field(factory=dict)
    _searched: set[TrackedAggregate] = attrs.field(factory=set)
    _has_scanned: bool = False

    def add(self, parents: Iterable[State]) -> None:
        for parent in parents:
            for relationship, child in keyless_children(parent):
                self._by_child.setdefault(child, set()).add((relationship, parent))

    def find(
        self, session: Session, stack: FrameStack, relationship: Relationship, instance: object
    ) -> list[object]:
        """Search the aggregates with new events first, and the whole session at most once."""
        child = attributes.instance_state(instance)
        if child not in self._by_child:
            for tracked in stack.unflushed - self._searched:
                self._searched.add(tracked)
                self.add(loaded_parts(attributes.instance_state(tracked.aggregate)))
        if child not in self._by_child and not self._has_scanned:
            self._has_scanned = True
            self.add(_states_of(session.identity_map.values()))
        links = self._by_child.get(child, ())
        parents = [parent.obj() for holder, parent in links if holder is relationship]
        return [parent for parent in parents if parent is not None]


@attrs.define(eq=False)
class ChangedChildren:
    """The children with unflushed changes by root, which may not have loaded their lists.

    A child with an owner is looked up once between two flushes, so a later change of its foreign
    key is missed. Each call looks up the other changed children again, and takes a set difference
    over all changed objects. Unchanged aggregates cost nothing, except in the scan of ``holders``.
    """

    holders: _Holders = attrs.field(factory=_Holders)
    _known: set[State] = attrs.field(factory=set)
    _by_root: dict[State, list[State]] = attrs.field(factory=lambda: defaultdict(list))

    def of(self, root: State, search: ChangedRoots) -> list[State]:
        """Return the children that have changed, although some may have been reloaded since."""
        search = ChangedRoots(
            search.session,
            may_load=False,
            counts_unloaded_lists=True,
            find_holders=search.find_holders,
        )
        for state in _changed_states(search.session, excluded=self._known):
            is_child = bool(parent_links(state.mapper))
            owners = search.roots_of(state) if is_child else set()
            for owner in owners:
                self._by_root[owner].append(state)
            # The search returns only stored roots, but a list can hold a new child of a new one.
            is_listed = state.pending and any(state.parents.values())
            if owners or is_listed or not is_child:
                self._known.add(state)
        return self._by_root[root]


class PartlyOverwritten(dict[State, str]):
    """The roots of which a query has left a change so far, and the names of their events.

    A query overwrites one object at a time, and nothing reports its end. The warning therefore
    waits for the next flush.
    """

    def warn(self) -> None:
        for event_names in self.values():
            _warn_of_guess(event_names, is_kept=True)


@attrs.frozen(eq=False)
class Discard:
    """What one call takes from the objects of a session.

    Attributes:
        session: The session.
        covers: Returns whether the rule for commits applies to a class in this session.
        states: The objects that it expires, overwrites or, if they are new, expunges.
        names: Their affected attributes, or ``None`` for all.
        is_query: Whether a query has just overwritten the values and reset the lists. Otherwise,
            the call has not changed anything yet.
        statement: That query, if it is known.
    """

    session: Session
    covers: Callable[[type], bool]
    states: Collection[State]
    names: Collection[str] | None = None
    is_query: bool = False
    statement: object = None

    def drop_events(self, stack: FrameStack, removed_roots: Collection[State]) -> None:
        """Drop the unflushed events of each aggregate that loses all of its changes."""
        holders = stack.parts[ChangedChildren].holders
        holders.add(self.states)
        search = ChangedRoots(
            self.session,
            may_load=False,
            counts_unloaded_lists=self.is_query,
            find_holders=functools.partial(holders.find, self.session, stack),
        )
        losing = filter(self._loses_change, self.states)
        for root in {root for state in losing for root in search.roots_of(state)}:
            tracked = stack.tracked.get(root)
            if tracked is None or tracked not in stack.unflushed or root in removed_roots:
                continue
            if root in self.states:
                # This also holds for later calls, because a query overwrites one object at a time.
                tracked.settled_flush = stack.flush_number
            is_kept = self._has_change_left(root, stack, search)
            self._report_guess(root, stack, is_kept=is_kept)
            if not is_kept:
                stack.discard(root)

    def _report_guess(self, root: State, stack: FrameStack, *, is_kept: bool) -> None:
        is_on_root = root in self.states or self._is_query_for(root)
        if is_on_root and not is_kept:
            if PartlyOverwritten in stack.parts:
                stack.parts[PartlyOverwritten].pop(root, None)
        elif event_names := _name_unflushed_events(root, stack):
            if is_on_root and self.is_query:
                stack.parts[PartlyOverwritten][root] = event_names
            else:
                _warn_of_guess(event_names, is_kept=is_kept)

    def _is_query_for(self, root: State) -> bool:
        """Return whether a query has overwritten a child only while it was loading the root."""
        selected = [column["type"] for column in getattr(self.statement, "column_descriptions", ())]
        if any(cls in selected for cls in root.class_.__mro__):
            return True
        relationship = loaded_relationship(self.statement)
        return relationship is not None and any(
            part.mapper.isa(relationship.parent) for part in loaded_parts(root)
        )

    def _loses_change(self, state: State) -> bool:
        assigned = _assigned_names(state)
        if not self.is_query:  # a query leaves no way to recognize an assignment of the same value
            assigned = {name for name in assigned if _is_changed(state, name)}
        if self.names is not None:
            return not assigned.isdisjoint(self.names)
        cls: type = state.class_
        # This flag is all that remains of a change in place that only a flush could examine.
        is_undecided = self.is_query and state.modified and mutable_attributes(cls) is not None
        return bool(assigned) or is_undecided

    def _has_change_left(self, root: State, stack: FrameStack, search: ChangedRoots) -> bool:
        if self._keeps_change(root):
            return True
        parts = loaded_parts(root)
        if _has_flushed_without_event(root, parts, stack):
            return True
        changed_children = stack.parts[ChangedChildren]
        changed_children.holders.add(parts)
        for child in filter(self._keeps_change, parts):
            owners = search.roots_of(child)
            # A new child without a key or a reference is lost with the change of its list.
            if root in owners or not (owners or child.pending):
                return True
        if not has_children(root.mapper):
            return False
        children = changed_children.of(root, search)
        return any(root in search.roots_of(child) for child in filter(self._keeps_change, children))

    def _keeps_change(self, state: State) -> bool:
        is_affected = state in self.states
        if not state.persistent:
            return state.pending and not is_affected
        if state in self.session._deleted:  # noqa: SLF001  # the public name copies it
            return True
        for name in _assigned_names(state):
            if is_affected and (self.names is None or name in self.names):
                if self._is_kept_by_backref(state, name):
                    return True
            elif _is_changed(state, name) and not self._only_follows_list(state, name):
                return True
        return False

    def _is_kept_by_backref(self, state: State, name: str) -> bool:
        """Return whether an object outside the aggregate will still write a change of a link."""
        relationship = state.mapper.relationships.get(name)
        if relationship is None or not relationship.back_populates:
            return False
        if holds_children(relationship) or _lists_of(state, name):
            return False  # the other side is in the aggregate, and is examined itself
        if self.is_query:  # the targets are no longer known
            return True
        history = _history(state, name)
        return any(
            target not in self.states
            and target.session is self.session
            and relationship.back_populates in target.committed_state
            for target in _states_of([*(history.added or ()), *(history.deleted or ())])
        )

    def _only_follows_list(self, child: State, name: str) -> bool:
        """Return whether a removal has cleared a reference, which a flush then ignores."""
        return child.dict.get(name) is None and any(
            self.covers(relationship.parent.class_) and parent_mark(child, relationship) is False
            for relationship in _lists_of(child, name)
        )


def expired_with(session: Session, instance: object, names: Collection[str] | None) -> set[State]:
    """Return the objects that ``expire`` or ``refresh`` is about to affect."""
    state = inspect(instance, raiseerr=False)
    if not isinstance(state, InstanceState) or not session.identity_map.contains_state(state):
        return set()  # SQLAlchemy reports the invalid argument
    cascade = () if names else state.mapper.cascade_iterator("refresh-expire", state)
    return {state, *(part for _, _, part, _ in cascade)}


def _name_unflushed_events(root: State, stack: FrameStack) -> str:
    """Return an empty string if the aggregate has none, as when it has only an operation."""
    aggregate = stack.tracked[root].aggregate
    names = pending_names(stack.discardable(root), aggregate.aggregate_name)
    return ", ".join(sorted(set(names)))


def _warn_of_guess(event_names: str, *, is_kept: bool) -> None:
    misuse.once("ambiguous-refresh").warn(
        "refresh(), expire(), expire_all() or populate_existing has discarded a change in an "
        "aggregate with unflushed events (%s), and it is not known which change they describe. "
        "They are %s. Call session.flush() first, or roll back a savepoint to undo a change "
        "together with its events",
        event_names,
        "kept, perhaps without their change" if is_kept else "dropped, perhaps without cause",
    )


def _changed_states(session: Session, *, excluded: set[State]) -> list[State]:
    # The public collections are copies, which would take a Python call for each object.
    changed = (session.identity_map._modified, session._new.keys(), session._deleted.keys())  # noqa: SLF001
    return [state for states in changed for state in states - excluded]


def _is_written(state: State, session: Session) -> bool:
    """Return whether the running flush stores a change. It has flagged those made in place."""
    if state.key is None or state in session._deleted:  # noqa: SLF001  # the public name copies it
        return True
    return any(_is_changed(state, name) for name in _flagged_names(state))


def _has_flushed_without_event(root: State, parts: Iterable[State], stack: FrameStack) -> bool:
    """Return whether a flush has changed an aggregate without an event that describes it."""
    settled_flush = stack.tracked[root].settled_flush
    return any(
        frame.parts[_FlushedParts].flush_numbers.get(part, 0) > settled_flush
        for part in parts
        for frame in stack.frames
    )


def _flagged_names(state: State) -> set[str]:
    """Return the attributes that SQLAlchemy will compare in the next flush."""
    relationships = state.mapper.relationships
    return {
        name
        for name in state.committed_state
        if name not in relationships or _is_own(relationships[name])
    }


def _assigned_names(state: State) -> set[str]:
    """Return the attributes that were assigned or changed in place since the last flush."""
    names = _flagged_names(state)
    cls: type = state.class_
    mutable = mutable_attributes(cls)
    if mutable is not None:
        # A value that cannot be compared always differs, so it is no evidence by itself.
        names.update(mutable.differing_columns(state, only_certain=not state.modified))
    return names


def _is_own(relationship: Relationship) -> bool:
    """Exclude a list that only mirrors the references of objects outside the aggregate."""
    is_mirror = relationship.direction is ONETOMANY and bool(relationship.back_populates)
    return is_content(relationship) or not (is_mirror or relationship.viewonly)


def _is_changed(state: State, name: str) -> bool:
    is_changed_in_place = name not in state.committed_state
    return is_changed_in_place or _history(state, name).has_changes()


def _lists_of(child: State, reference_name: str) -> list[Relationship]:
    """Return the parent's relationships that mirror a child's reference to it."""
    links = parent_links(child.mapper)
    return [link.relationship for link in links if reference_name in link.references]


def _history(state: State, name: str) -> attributes.History:
    return attributes.get_history(state.obj(), name, _NO_LOAD)


def _states_of(instances: Iterable[object]) -> list[State]:
    return [attributes.instance_state(instance) for instance in instances if instance is not None]
