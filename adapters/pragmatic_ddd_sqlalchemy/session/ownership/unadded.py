"""The new children that are listed but not in the session, as after ``Line(order=order)``.

The program may still be building such a child, so an autoflush leaves it out, as in SQLAlchemy. An
explicit flush or the commit stores it, because the list shows it.
"""

from collections.abc import Collection, Iterable

import attrs
from sqlalchemy.orm import attributes
from sqlalchemy.orm.state import PendingCollection

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.ownership.backref_entries import drop_last_entry
from pragmatic_ddd_sqlalchemy.session.ownership.unadded_roots import is_incomplete
from pragmatic_ddd_sqlalchemy.session.state.aliases import ListOfParent, State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    ParentLink,
    Relationship,
    foreign_key,
    loaded_members,
    owning_roots,
    parent_links,
)


@attrs.frozen(eq=False)
class _LeftOut:
    """A parent, and the children that flushes have left out of one list. This keeps them alive."""

    parent: object
    children: dict[State, object] = attrs.field(factory=dict)


@attrs.define(eq=False)
class UnaddedChildren:
    """The children that the flushes of one transaction have left out.

    Attributes:
        obsolete: The new objects of which ``Session.merge`` has made copies, and those that a stale
            list shows after a savepoint has rolled them back.
    """

    obsolete: set[State] = attrs.field(factory=set)
    _expunged: dict[State, object] = attrs.field(factory=dict)  # each with its parents at that time
    _lists: dict[ListOfParent, _LeftOut] = attrs.field(factory=dict)

    def note_expunging(self, child: State) -> None:
        """Record that a new child leaves the session."""
        self.obsolete.discard(child)
        if False in child.parents.values():  # SQLAlchemy itself expunges an orphan
            self._expunged.pop(child, None)
        else:
            self._expunged[child] = dict(child.parents)

    def must_leave_out(self, child: State, *, is_autoflush: bool) -> bool:
        """Return whether the running flush must not insert a child that a list has received."""
        if not child.transient:
            return False
        if self._is_withdrawn(child):
            return True
        links = parent_links(child.mapper)
        has_reference = any(
            child.dict.get(name) is not None for link in links for name in link.references
        )
        if child.insert_order is not None or not has_reference:
            return False  # the program has listed it, and SQLAlchemy has taken it for an orphan
        owning = [link for link in links if link.relationship.cascade.delete]
        has_owner = not owning or any(_is_satisfied(child, link) for link in owning)
        return is_autoflush or not has_owner

    def leave_out(self, child: State, lists: Iterable[ListOfParent]) -> None:
        """Remember a child, because the flush erases the history of its lists."""
        for parent, relationship in lists:
            left_out = self._lists.setdefault((parent, relationship), _LeftOut(parent.obj()))
            left_out.children[child] = child.obj()

    def begin_flush(self, *, is_autoflush: bool) -> None:
        """Let an explicit flush forget the children that were added, and reconsider the others."""
        for (parent, relationship), left_out in list(self._lists.items()):
            if parent.persistent and any(child.pending for child in left_out.children):
                # The flush then drops the entry from ``show_in``, which would repeat the new row.
                attributes.flag_dirty(left_out.parent)
            if is_autoflush:
                continue
            if not any(child.transient for child in left_out.children):
                del self._lists[parent, relationship]
            elif parent.persistent:
                attributes.flag_dirty(left_out.parent)

    def lists(self) -> Collection[ListOfParent]:
        """Return the lists from which a child was left out."""
        return self._lists.keys()

    def children_of(self, parent: State, relationship: Relationship) -> list[object]:
        """Return the children that were left out of a list, and still refer to its parent."""
        left_out = self._lists.get((parent, relationship))
        is_occupied = not relationship.uselist and parent.dict.get(relationship.key) is not None
        if left_out is None or is_occupied:
            return []
        return [
            child
            for state, child in left_out.children.items()
            if state.transient and not self._is_withdrawn(state)
            for link in parent_links(state.mapper)
            if link.relationship is relationship
            if any(state.dict.get(name) is left_out.parent for name in link.references)
        ]

    def show_in(self, loading: Relationship) -> None:
        """Let the lists that are being loaded show their children, as before the flush."""
        if not loading.cascade.delete and owning_roots(loading.mapper):
            return  # such as Product.lines: the program may never give the line to an order
        for parent, relationship in self._lists:
            if relationship is loading and loading.uselist and loading.key not in parent.dict:
                changes = parent._pending_mutations  # noqa: SLF001  # where a backref keeps them
                for child in self.children_of(parent, relationship):
                    changes.setdefault(loading.key, PendingCollection()).append(child)

    def prepare_commit(self) -> None:
        """Remove the obsolete children from the lists, so that the invariants do not count them.

        Raises:
            UnitOfWorkError: A list shows another child that is not stored.
        """
        for (parent, relationship), left_out in self._lists.items():
            shown = set(map(id, loaded_members(parent, relationship)))
            for state, child in left_out.children.items():
                if state.transient and parent.persistent and id(child) in shown:
                    if not self._is_obsolete(state):
                        raise UnitOfWorkError(
                            f"{relationship} lists a new {state.class_.__name__} that would not be "
                            "stored, because it has no owner or was expunged: append it to the "
                            "list of its owner, or remove it from this list"
                        )
                    drop_last_entry(parent, relationship, child)
        self._lists.clear()

    def roll_back_savepoint(self, loaded_lists: Iterable[ListOfParent]) -> None:
        """Forget the new children. A list that was loaded in the savepoint may still show them."""
        self._lists.clear()
        for parent, relationship in loaded_lists:
            for child in map(attributes.instance_state, loaded_members(parent, relationship)):
                if child.transient and child.insert_order is not None:
                    self.obsolete.add(child)

    def _is_withdrawn(self, child: State) -> bool:
        return self._is_obsolete(child) or self._expunged.get(child) == child.parents

    def _is_obsolete(self, child: State) -> bool:
        return child in self.obsolete or is_incomplete(child)


def _is_satisfied(child: State, link: ParentLink) -> bool:
    """Return whether a child has this parent, or can be stored without it."""
    # A reference wins over the key, which a flush copies even to a child that it leaves out.
    references = [name for name in link.references if name in child.dict]
    names = references or [name for _, name in foreign_key(link.relationship)]
    is_optional = all(column.nullable for column in link.relationship.remote_side)
    return is_optional or all(child.dict.get(name) is not None for name in names)
