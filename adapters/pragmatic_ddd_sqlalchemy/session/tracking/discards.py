"""The rule for ``refresh``, ``expire``, ``expire_all`` and a query with ``populate_existing``.

Such a call drops an aggregate's unflushed events only if it discards at least one of its changes
and leaves none, counting its children. Nothing records which change an event describes, so after a
partial discard all events stay.

The rule sends no SQL, because ``expire`` must work outside a greenlet and a query may be streaming.
It therefore misses a child that is in no loaded list and whose foreign key is expired.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

import attrs
from sqlalchemy import inspect
from sqlalchemy.orm import ONETOMANY, InstanceState, PassiveFlag, Session, attributes

from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import mutable_attributes
from pragmatic_ddd_sqlalchemy.session.ownership.lists import parent_mark
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ChangedRoots,
    Relationship,
    has_children,
    holds_children,
    is_content,
    loaded_parts,
    parent_links,
)

_NO_LOAD = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS


@attrs.define(eq=False)
class ChangedChildren:
    """The children with unflushed changes by root, which may not have loaded their lists.

    Each child is looked up once between two flushes, however many aggregates are refreshed.
    """

    _known: set[State] = attrs.field(factory=set)
    _by_root: dict[State, list[State]] = attrs.field(factory=lambda: defaultdict(list))

    def of(self, root: State, session: Session) -> list[State]:
        """Return the children that have changed, although some may have been reloaded since."""
        search = ChangedRoots(session, may_load=False, counts_unloaded_lists=True)
        # The public collections are copies, which would take a Python call for each object.
        changed = (session.identity_map._modified, session._new.keys(), session._deleted.keys())  # noqa: SLF001
        for states in changed:
            for state in states - self._known:
                self._known.add(state)
                for owner in search.roots_of(state) if parent_links(state.mapper) else ():
                    self._by_root[owner].append(state)
        return self._by_root[root]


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
    """

    session: Session
    covers: Callable[[type], bool]
    states: Collection[State]
    names: Collection[str] | None = None
    is_query: bool = False

    def drop_events(self, stack: FrameStack, removed_roots: Collection[State]) -> None:
        """Drop the unflushed events of each aggregate that loses all of its changes."""
        search = ChangedRoots(self.session, may_load=False, counts_unloaded_lists=self.is_query)
        losing = filter(self._loses_change, self.states)
        for root in {root for state in losing for root in search.roots_of(state)}:
            may_drop = stack.tracked.get(root) in stack.unflushed and root not in removed_roots
            if may_drop and not self._has_change_left(root, stack, search):
                stack.discard(root)

    def _loses_change(self, state: State) -> bool:
        """Count even an assignment of the same value, which a query leaves no way to recognize."""
        assigned = _assigned_names(state)
        if self.names is not None:
            return not assigned.isdisjoint(self.names)
        cls: type = state.class_
        # This flag is all that remains of a change in place that only a flush could examine.
        is_undecided = self.is_query and state.modified and mutable_attributes(cls) is not None
        return bool(assigned) or is_undecided

    def _has_change_left(self, root: State, stack: FrameStack, search: ChangedRoots) -> bool:
        if self._keeps_change(root):
            return True
        for child in filter(self._keeps_change, loaded_parts(root)):
            owners = search.roots_of(child)
            # A new child without a key or a reference is lost with the change of its list.
            if root in owners or not (owners or child.pending):
                return True
        if not has_children(root.mapper):
            return False
        children = stack.parts[ChangedChildren].of(root, self.session)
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


def _assigned_names(state: State) -> set[str]:
    """Return the attributes that were assigned or changed in place since the last flush."""
    relationships = state.mapper.relationships
    names = {
        name
        for name in state.committed_state
        if name not in relationships or _is_own(relationships[name])
    }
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
