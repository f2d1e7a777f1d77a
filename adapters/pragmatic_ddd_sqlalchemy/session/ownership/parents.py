"""The parents that have listed each child in a transaction, and the commit's check of them.

``Session.delete``, an assigned foreign key and a parent that is set to ``None`` take precedence
over a list that still shows the child. Many-to-many links, and a child's parents in different
relationships, follow SQLAlchemy's rules.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Self

import attrs
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.collections import collection_adapter

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.entity import id_of
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.ownership.backref_entries import drop_implicit_entries
from pragmatic_ddd_sqlalchemy.session.state.aliases import ListOfParent, State
from pragmatic_ddd_sqlalchemy.session.structure.children import Relationship, loaded_members

Link = tuple[State, Relationship]  # a child, and the relationship through which parents hold it


@attrs.define(eq=False)
class ChildParents:
    """The parents that have listed one child in one relationship. Some may no longer list it.

    Attributes:
        origin: The parent under which the child was stored, if that was loaded.
        parents: That parent and those that have received the child, in the order of receipt.
        had_no_parent: Whether the child was stored without a parent in this relationship.
        was_received: Whether any parent has received the child.
        caused_deletion: Whether the child was deleted because it lost this parent.
    """

    origin: object
    parents: list[object]
    had_no_parent: bool = False
    was_received: bool = False
    caused_deletion: bool = False

    def receive(self, parent: object) -> None:
        """Record that a parent is the latest to receive the child."""
        earlier = [known for known in self.parents if known is not parent]
        self.parents = [*earlier, parent]
        self.was_received = True


@attrs.define(eq=False)
class ChangedLists:
    """The lists of children that the flushes of one transaction or savepoint have written.

    Attributes:
        lists: Each list with its parent, which this keeps alive.
        rejection: Why they cannot be committed, if a flush has found a reason.
    """

    lists: dict[ListOfParent, object] = attrs.field(factory=dict)
    rejection: UnitOfWorkError | None = None

    def absorb(self, released: Self) -> None:
        self.lists |= released.lists
        self.rejection = self.rejection or released.rejection


@attrs.frozen(eq=False)
class CommitCheck:
    """The check of the lists at a commit, or at the end of a joined command. It follows a flush.

    Attributes:
        session: The session.
        child_parents: The parents that have listed each child in the transaction.
    """

    session: Session
    child_parents: dict[Link, ChildParents]
    _members: dict[ListOfParent, Collection[State]] = attrs.field(factory=dict)

    def leave_one_parent(self, lists: Iterable[ListOfParent]) -> bool:
        """Check that each child of these lists has one parent. Return whether a list has changed.

        A backref moves a child, but SQLAlchemy leaves it in the former list if it cannot find that
        without a query, as for detached objects. This method finishes such a move.

        Raises:
            UnitOfWorkError: Two parents list a child. No list was changed.
        """
        former_parents: dict[Link, object] = {}
        for parent, relationship in lists:
            for child in self._listed_by(parent, relationship):
                former = self._former_parent(child, relationship)
                if former is not None:
                    former_parents[child, relationship] = former
        for (child, relationship), former in former_parents.items():
            _remove(former, relationship, child.obj())
        return bool(former_parents)

    def _former_parent(self, child: State, relationship: Relationship) -> object:
        """Return the parent that still lists a child that a backref has moved, or ``None``."""
        known = self.child_parents.get((child, relationship))
        if known is None or len(known.parents) <= 1 or not child.persistent:
            return None
        holders = [
            parent
            for parent in known.parents
            if child in self._listed_by(instance_state(parent), relationship)
        ]
        if len(holders) <= 1:
            return None
        new_parents = [parent for parent in holders if parent is not known.origin]
        if len(new_parents) == 1 and relationship.back_populates:
            return holders[0]
        name = child.class_.__name__
        removal = "remove it from the old list" if relationship.uselist else "clear the old field"
        raise UnitOfWorkError(
            f"{relationship} has the same {name} in two parents, but a child has one parent: to "
            f"move it, {removal}; to copy it, create a new {name}"
        )

    def _listed_by(self, parent: State, relationship: Relationship) -> Collection[State]:
        if (parent, relationship) not in self._members:
            is_stored = parent.persistent and parent.session is self.session
            children = loaded_members(parent, relationship) if is_stored else ()
            self._members[parent, relationship] = dict.fromkeys(map(instance_state, children))
        return self._members[parent, relationship]


def check_listed_once(parent: State, relationship: Relationship) -> None:
    """Reject a list that holds a child twice, because the child has only one row."""
    children = loaded_members(parent, relationship)
    if len(set(map(id, children))) == len(children):
        return
    drop_implicit_entries(parent, relationship)
    counts = Counter(map(instance_state, loaded_members(parent, relationship)))
    ((child, count),) = counts.most_common(1)
    if count > 1:
        name = child.class_.__name__
        raise UnitOfWorkError(
            f"{_path(parent.obj(), relationship)} lists the same {name} {count} times, but only "
            f"one would be stored: create a new {name} for each entry"
        )


def is_shallow_copy(instance: object) -> bool:
    """Return whether an object shares the state of another, which SQLAlchemy would store."""
    return instance_state(instance).obj() is not instance


def shallow_copy_error(instance: object) -> UnitOfWorkError:
    """Return the error for an object for which ``is_shallow_copy`` is true."""
    name = type(instance).__name__
    return UnitOfWorkError(
        f"a copy.copy() of {name} cannot be stored: change the original, or create a new one "
        f"with {name}(...)"
    )


def _remove(parent: object, relationship: Relationship, child: object) -> None:
    children = getattr(parent, relationship.key)
    if not relationship.uselist:
        setattr(parent, relationship.key, None)
    elif isinstance(children, list):  # remove() compares with ==, so it may find another child
        del children[list(map(id, children)).index(id(child))]
    else:
        collection_adapter(children).remove_with_event(child)


def _path(parent: object, relationship: Relationship) -> str:
    return f"{type(parent).__name__}({short_repr(id_of(parent))}).{relationship.key}"
