"""Before a flush, gives each child the parent that lists it, and deletes those that have none.

A root survives unless it is deleted. A child survives if a surviving parent has it. A parent has a
child if it lists it, or if the child's foreign key names it and it has not removed the child. Of
several such parents, the last to receive the child owns it.

A repair raises no error and changes no list. It looks only at the unflushed changes.
"""

import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs
from sqlalchemy.orm import LoaderCallableStatus, PassiveFlag, Session, attributes, make_transient
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.children import (
    Relationship,
    child_lists,
    copy_key,
    foreign_key,
    is_key_value,
    loaded_members,
    parent_links,
)
from pragmatic_ddd_sqlalchemy.session.ownership.claims import (
    Claim,
    Link,
    is_shallow_copy,
    shallow_copy_error,
)
from pragmatic_ddd_sqlalchemy.session.ownership.deletions import Deletions
from pragmatic_ddd_sqlalchemy.session.savepoints import Frame, ListOfParent, State

# A backref can change a list that is not loaded.
_WITHOUT_LOADING = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS

_NOT_LOADED = object()  # stands for a parent that a foreign key names


class _Outcome(enum.Enum):
    KEPT = enum.auto()
    DELETED = enum.auto()
    POSTPONED = enum.auto()  # it has no parent, but the database could not delete it yet
    LEFT_TO_SQLALCHEMY = enum.auto()  # its parents in two relationships disagree


@attrs.frozen
class _Contents:
    """The children in a list, and its changes since the last flush. This keeps them alive."""

    members: Mapping[State, object]
    added: Mapping[State, object]
    removed: Mapping[State, object]


@attrs.define(eq=False)
class Repair:
    """One repair. Call ``run`` in ``before_flush``.

    Attributes:
        session: The session.
        frame: The frame of its innermost transaction.
        claims: The claims of the transaction, to which this adds.
        deletions: The deletions of the transaction.
        covers: Returns whether the rule applies to a relationship in this session.
        moved: The stored children that have left their parent.
        marked: The links whose orphan marks must be cleared after the flush.
        leaving: The children that a list has reported as removed but still holds, with its parent.
    """

    session: Session
    frame: Frame
    claims: dict[Link, Claim]
    deletions: Deletions
    covers: Callable[[Relationship], bool]
    moved: list[object] = attrs.field(factory=list)
    marked: list[Link] = attrs.field(factory=list)
    leaving: dict[Link, State] = attrs.field(factory=dict)
    _deleted: set[State] = attrs.field(factory=set)
    _scanned: set[State] = attrs.field(factory=set)
    _affected: dict[State, object] = attrs.field(factory=dict)
    _received: dict[Link, list[object]] = attrs.field(factory=dict)
    _removed: set[Link] = attrs.field(factory=set)
    _contents: dict[ListOfParent, _Contents] = attrs.field(factory=dict)
    _named_parents: dict[Link, object] = attrs.field(factory=dict)
    _parents_by_key: dict[Relationship, dict[tuple[Any, ...], object]] = attrs.field(factory=dict)
    _outcomes: dict[State, _Outcome] = attrs.field(factory=dict)
    _owners: dict[Link, object] = attrs.field(factory=dict)
    _lost: set[Link] = attrs.field(factory=set)
    _decided: list[State] = attrs.field(factory=list)  # parents before their children

    def run(self, others: Sequence[object]) -> None:
        """Repair the session's changes, and some children that it does not report as changed."""
        deleted = list(self.deletions.marked().values())
        self._deleted = set(map(instance_state, deleted))
        for instance in (*self.session.new, *self.session.dirty, *deleted, *others):
            self._scan(instance)
        self._affected.update((instance_state(child), child) for child in others)
        for state, child in list(self._affected.items()):
            if self._outcome(state) is _Outcome.DELETED and self._is_stored(state):
                descendants = self.deletions.delete_orphan(child)
                self._affected.update(descendants)
                self._deleted.update([state, *descendants])
                self.moved.append(child)
        for state in self._affected:
            self._outcome(state)  # before any foreign key changes
        for state in [state for state in self._decided if state in self._affected]:
            self._apply(state)
        for instance in self.session.new:  # also those that have just followed a kept child
            if self._outcome(instance_state(instance)) is _Outcome.DELETED:
                make_transient(instance)  # expunge() would take its stored children along
        self._renumber()

    # Finding what has changed

    def _scan(self, instance: object) -> None:
        """Note whether an object needs a decision, and the same for the children in its lists."""
        state = instance_state(instance)
        if state in self._scanned:
            return
        self._scanned.add(state)
        for relationship in self._parent_relationships(state):
            is_reassigned = any(
                name in state.committed_state for name in _references(state, relationship)
            )
            if _is_key_assigned(state, relationship):
                is_reassigned = True
                self._let_key_win(state, relationship)
            is_marked = _last_parent(state, relationship) is False
            if is_reassigned or is_marked or not self._is_stored(state):
                self._affected[state] = instance
        has_no_row = state.key is None or self.deletions.has_no_row(state)
        for relationship in filter(self.covers, child_lists(state.mapper)):
            if has_no_row or relationship.key in state.committed_state:
                self._scan_list(state, relationship)

    def _scan_list(self, parent: State, relationship: Relationship) -> None:
        self.frame.changed_lists[parent, relationship] = parent.obj()
        for copied in filter(is_shallow_copy, loaded_members(parent, relationship)):
            self.frame.rejection = shallow_copy_error(copied)  # a reload could hide it
        contents = self._contents_of(parent, relationship)
        for child in contents.removed:
            self._removed.add((child, relationship))
            self._claim(child, relationship)
            self._affected[child] = child.obj()
        for child in contents.members:
            link = child, relationship
            is_returning = child.deleted and self.deletions.has_no_row(parent)
            if child in contents.added or child.key is None or parent.key is None or is_returning:
                self._receive(link, parent)
            elif _last_parent(child, relationship) is False:  # as after a swap
                self.leaving[link] = parent
            elif link not in self.claims or len(self.claims[link].parents) <= 1:
                continue
            self._affected[child] = child.obj()
            self._scan(child.obj())

    def _receive(self, link: Link, parent: State) -> None:
        child, relationship = link
        receivers = self._received.setdefault(link, [])
        receivers.append(parent.obj())
        claim = self._claim(child, relationship)
        is_added = child in self._contents_of(parent, relationship).added
        if is_added or parent not in map(instance_state, claim.parents):
            claim.receive(parent.obj())
        claim.caused_deletion = False
        # Only SQLAlchemy's mark shows which of several lists has received the child last. The
        # former parent also gets that mark if it merely reorders its list.
        for rival in claim.parents if is_added else ():
            is_candidate = rival is not claim.origin or id(rival) in map(id, receivers)
            if is_candidate and instance_state(rival) is _last_parent(child, relationship):
                claim.receive(rival)
        self.deletions.postponed.pop(link, None)
        if child.deleted and is_added and child not in self.deletions.deleted_again:
            self.deletions.explicit.discard(child)  # this list is newer than the deletion

    def _claim(self, child: State, relationship: Relationship) -> Claim:
        if (child, relationship) not in self.claims:
            origin = self._named_parent(child, relationship) if child.key is not None else None
            is_loaded = _is_loaded(origin)
            self.claims[child, relationship] = Claim(
                origin,
                [origin] if is_loaded else [],
                had_no_parent=child.key is not None and origin is None,
            )
        return self.claims[child, relationship]

    def _let_key_win(self, child: State, relationship: Relationship) -> None:
        """Forget the lists that an assigned foreign key has made stale."""
        link = child, relationship
        if link in self.claims and link not in self._received:
            key = _child_key(child, relationship)
            if all(
                _parent_key(parent, relationship) != key for parent in self.claims[link].parents
            ):
                del self.claims[link]

    # Deciding

    def _outcome(self, state: State) -> _Outcome:
        """Decide on an object after its ancestors. A tree may be too deep for recursion."""
        pending = [(state, False)]
        while pending:
            current, has_decided_parents = pending.pop()
            if has_decided_parents:
                self._outcomes[current] = self._decide(current)
                self._decided.append(current)
            elif current not in self._outcomes:
                self._outcomes[current] = _Outcome.KEPT  # in case a tree has a cycle
                pending.append((current, True))
                for relationship in self._parent_relationships(current):
                    parents = filter(_is_loaded, self._holders(current, relationship))
                    pending += [(instance_state(parent), False) for parent in parents]
        return self._outcomes[state]

    def _decide(self, state: State) -> _Outcome:
        relationships = self._parent_relationships(state)
        is_attached = state.session is self.session and not state.deleted
        if not relationships:
            return _Outcome.KEPT if is_attached and state not in self._deleted else _Outcome.DELETED
        if (state in self._deleted or state.deleted) and not self.deletions.lists_decide(state):
            return _Outcome.DELETED
        for relationship in relationships:
            self._find_owner((state, relationship))
        links = [(state, relationship) for relationship in relationships]
        is_received = any(
            self._survives(parent) for link in links for parent in self._received.get(link, ())
        )
        lost = [link for link in links if link in self._lost and not self._has_moved_on(link)]
        if lost and is_received:
            return _Outcome.LEFT_TO_SQLALCHEMY
        if lost:
            is_orphan = lost[0] in self._removed or lost[0] in self.deletions.postponed
            is_postponed = is_orphan and self._is_stored(state) and self.deletions.postpone(lost[0])
            return _Outcome.POSTPONED if is_postponed else _Outcome.DELETED
        if is_attached or is_received:
            return _Outcome.KEPT
        return _Outcome.DELETED

    def _find_owner(self, link: Link) -> None:
        """Record the owner of a child, or that it has lost one without which it is deleted."""
        child, relationship = link
        cascade = relationship.cascade
        holders = self._holders(child, relationship)
        survivors = list(filter(self._survives, holders))
        is_removed = (
            link in self._removed
            or link in self.deletions.postponed
            or (_last_parent(child, relationship) is False and not child.pending)
            or (child.deleted and link in self.claims and self.claims[link].caused_deletion)
        )
        if survivors:
            self._owners[link] = survivors[-1]
        elif (cascade.delete and holders) or (cascade.delete_orphan and is_removed):
            self._lost.add(link)
        elif holders and child.pending:
            _set_references(child, relationship, None)  # SQLAlchemy does so for stored children

    def _has_moved_on(self, lost: Link) -> bool:
        """Return whether a child has a new parent through another relationship, as in a tree."""
        child, left = lost
        for relationship in self._parent_relationships(child):
            claim = self.claims.get((child, relationship))
            owner = self._owners.get((child, relationship))
            if claim is None or not claim.was_received or not _is_loaded(owner):
                continue
            is_listed = child in self._contents_of(instance_state(owner), relationship).members
            can_leave = claim.had_no_parent and all(column.nullable for column in left.remote_side)
            if is_listed and (can_leave or _share_key(left, relationship)):
                return True
        return False

    def _holders(self, child: State, relationship: Relationship) -> list[object]:
        """Return the parents that have a child, in the order in which they received it."""
        claim = self.claims.get((child, relationship))
        candidates = [] if claim is None else claim.parents
        last_parent = _last_parent(child, relationship)
        if child.key is None and last_parent and last_parent.obj() is not None:
            candidates = [last_parent.obj(), *candidates]  # it may be outside the session
        holders = [
            parent
            for parent in candidates
            if child in self._contents_of(instance_state(parent), relationship).members
        ]
        if child.key is not None and not child.deleted and self._stays(child, relationship):
            holders.insert(0, self._named_parent(child, relationship))
        return [parent for parent in holders if not _is_stale(parent, child, relationship)]

    def _stays(self, child: State, relationship: Relationship) -> bool:
        """Return whether the parent that a stored child's foreign key names still has it."""
        parent = self._named_parent(child, relationship)
        if parent is None or (child, relationship) in self.deletions.postponed:
            return False
        if parent is not _NOT_LOADED:
            contents = self._contents_of(instance_state(parent), relationship)
            if child in contents.members or child in contents.removed:
                return child in contents.members
            if _last_parent(child, relationship) is False:
                return True  # expire() or refresh() has discarded the removal
        assigned = [
            name for name in _references(child, relationship) if name in child.committed_state
        ]
        return all(child.dict.get(name) is parent for name in assigned)

    def _survives(self, parent: object) -> bool:
        return (
            parent is _NOT_LOADED or self._outcome(instance_state(parent)) is not _Outcome.DELETED
        )

    # Applying the decisions

    def _apply(self, state: State) -> None:
        outcome = self._outcomes[state]
        if outcome is _Outcome.KEPT:
            self._keep(state)
        elif outcome is not _Outcome.LEFT_TO_SQLALCHEMY and state.key is not None:
            for relationship in self._parent_relationships(state):
                if relationship.cascade.delete:
                    claim = self._claim(state, relationship)  # in case it returns
                    claim.caused_deletion = (state, relationship) in self._lost
                    self._mark(state, relationship, None)
                if (state, relationship) in self.deletions.postponed:
                    _set_references(state, relationship, None)  # or the flush clears its key

    def _keep(self, state: State) -> None:
        relationships = self._parent_relationships(state)
        owners = {
            relationship: self._owners[state, relationship]
            for relationship in relationships
            if _is_loaded(self._owners.get((state, relationship)))
        }
        if state.deleted and not self.deletions.can_restore(state):
            self.frame.rejection = UnitOfWorkError(
                f"a deleted {state.class_.__name__} was added to a list: create a new one"
            )
            return
        if not self._is_stored(state) and not state.pending:
            self.deletions.restore(self._affected[state], owners)
        for relationship in relationships:
            link = state, relationship
            if link in self._owners or relationship.cascade.delete:
                self._mark(state, relationship, self._owners.get(link))
            if relationship in owners:
                self._give_to(owners[relationship], state, relationship)
            elif link in self._lost and not any(
                _share_key(relationship, other) for other in owners
            ):
                _set_references(state, relationship, None)
                for _, name in foreign_key(relationship):
                    attributes.set_attribute(state.obj(), name, None)

    def _give_to(self, owner: object, child: State, relationship: Relationship) -> None:
        _set_references(child, relationship, owner)
        if child.key is not None:
            if owner is self._named_parent(child, relationship):
                return
            self.moved.append(child.obj())
        # SQLAlchemy copies the key only from a parent that has just received the child.
        copy_key(owner, child, relationship)

    def _mark(self, child: State, relationship: Relationship, owner: object) -> None:
        """Keep SQLAlchemy from deleting an orphan, and with it all that its lists hold."""
        is_loaded = _is_loaded(owner)
        if is_loaded or child.key is not None:
            child.parents[id(relationship)] = instance_state(owner) if is_loaded else child
            self.marked.append((child, relationship))

    def _renumber(self) -> None:
        """Repair the positions that a child has received in another list meanwhile."""
        for (parent, relationship), contents in list(self._contents.items()):
            # The lists of map_aggregate have this method if they store their order.
            repair_order = getattr(parent.dict.get(relationship.key), "repair_order", None)
            if repair_order is not None and self._outcome(parent) is _Outcome.KEPT:
                owner = parent.obj()
                owned = [
                    child.obj()
                    for child in contents.members
                    if self._owners.get((child, relationship), owner) is owner and not child.deleted
                ]
                repair_order(owned)

    # Reading the objects

    def _parent_relationships(self, child: State) -> list[Relationship]:
        relationships = (link.relationship for link in parent_links(child.mapper))
        return [
            relationship
            for relationship in relationships
            if relationship in child_lists(relationship.parent) and self.covers(relationship)
        ]

    def _is_stored(self, state: State) -> bool:
        return state.persistent and state not in self._deleted

    def _contents_of(self, parent: State, relationship: Relationship) -> _Contents:
        if (parent, relationship) not in self._contents:
            history = attributes.get_history(parent.obj(), relationship.key, _WITHOUT_LOADING)
            listed = loaded_members(parent, relationship) or history.added
            self._contents[parent, relationship] = _Contents(
                _states(listed), _states(history.added), _states(history.deleted)
            )
        return self._contents[parent, relationship]

    def _named_parent(self, child: State, relationship: Relationship) -> object:
        """Return the parent that a stored child's foreign key named before this repair."""
        link = child, relationship
        if link not in self._named_parents:
            key = _child_key(child, relationship)
            is_set = all(map(is_key_value, key))
            self._named_parents[link] = self._parent_with(key, link) if is_set else None
        return self._named_parents[link]

    def _parent_with(self, key: tuple[Any, ...], link: Link) -> object:
        child, relationship = link
        mapper = relationship.parent
        by_name = dict(zip((name for name, _ in foreign_key(relationship)), key, strict=True))
        names = [mapper.get_property_by_column(column).key for column in mapper.primary_key]
        if by_name.keys() >= set(names):
            primary_key = tuple(by_name[name] for name in names)
            identity = mapper.identity_key_from_primary_key(primary_key, child.identity_token)
            parent = self.session.identity_map.get(identity)
            return parent if isinstance(parent, mapper.class_) else _NOT_LOADED
        if relationship not in self._parents_by_key:  # the key refers to another unique column
            self._parents_by_key[relationship] = {
                _parent_key(parent, relationship): parent
                for parent in self.session.identity_map.values()
                if isinstance(parent, mapper.class_) and relationship.key in vars(parent)
            }
        return self._parents_by_key[relationship].get(key, _NOT_LOADED)


def _states(children: Sequence[object]) -> Mapping[State, object]:
    """Return children by their states, except for shallow copies of freed objects."""
    states = [instance_state(child) for child in children if child is not None]
    return {state: state.obj() for state in states if state.obj() is not None}


def _last_parent(child: State, relationship: Relationship) -> Any:  # noqa: ANN401  # see below
    """Return SQLAlchemy's mark: a parent's state, ``False`` for an orphan, or ``None``."""
    return child.parents.get(id(relationship))


def _is_key_assigned(child: State, relationship: Relationship) -> bool:
    return any(name in child.committed_state for _, name in foreign_key(relationship))


def _is_loaded(parent: object) -> bool:
    return parent is not None and parent is not _NOT_LOADED


def _child_key(child: State, relationship: Relationship) -> tuple[Any, ...]:
    return tuple(getattr(child.obj(), name) for _, name in foreign_key(relationship))


def _parent_key(parent: object, relationship: Relationship) -> tuple[Any, ...]:
    return tuple(getattr(parent, name) for name, _ in foreign_key(relationship))


def _share_key(first: Relationship, second: Relationship) -> bool:
    return foreign_key(first) == foreign_key(second)


def _references(child: State, relationship: Relationship) -> Sequence[str]:
    """Return the child's attributes that refer to its parent in a relationship."""
    links = parent_links(child.mapper)
    return next(link.references for link in links if link.relationship is relationship)


def _is_stale(parent: object, child: State, relationship: Relationship) -> bool:
    """Return whether a child's parent was set to ``None`` when no backref could find this list."""
    is_changed = _is_loaded(parent) and relationship.key in instance_state(parent).committed_state
    if child.key is None or (is_changed and _last_parent(child, relationship) is False):
        return False  # this list may have held the child twice, and have removed one entry
    return any(
        child.committed_state.get(name) is LoaderCallableStatus.PASSIVE_NO_RESULT
        and child.dict.get(name) is None
        for name in _references(child, relationship)
    )


def _set_references(child: State, relationship: Relationship, parent: object) -> None:
    """Set the references to a parent without the backref, which would change the lists."""
    for name in _references(child, relationship):
        is_set = name in child.dict or name in child.committed_state
        if is_set and (parent is None or child.dict.get(name) is not parent):
            attributes.set_committed_value(child.obj(), name, parent)
