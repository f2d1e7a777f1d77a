"""Rejects the commit if a stored object lists a new aggregate that was never added.

``Order(customer=customer)`` appears in ``customer.orders``, but SQLAlchemy does not store it.
Unlike a child, it does not belong to the object that lists it, so the commit does not add it.
"""

import functools

from sqlalchemy.orm import PassiveFlag, Session, attributes
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.frames import Frame
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    Relationship,
    loaded_members,
    relationships_to_roots,
)

# Keys in InstanceState.info.
_HAS_STORED_COPY = "pragmatic_ddd.has_stored_copy"
_IS_INCOMPLETE = "pragmatic_ddd.is_incomplete"

# A backref can change a list that is not loaded.
_WITHOUT_LOADING = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS


def note_unadded_roots(session: Session, frame: Frame) -> None:
    """Have the commit check the aggregates that a flush has skipped. Call this in ``after_flush``.

    The program can still add them, or remove them from their lists.
    """
    by_class = relationships_to_roots()
    if not by_class:
        return
    for holder in (*session.new, *session.dirty):
        for relationship in by_class.get(type(holder), ()):
            for target in _received(holder, relationship):
                if isinstance(target, AggregateRoot) and _is_unadded(instance_state(target)):
                    check = functools.partial(_check_added, holder, relationship, target)
                    frame.commit_checks.append(check)


def note_merged_roots(given: object) -> None:
    """Record a call of ``Session.merge``, which stores copies of the new aggregates."""
    state = instance_state(given)
    if state.transient:
        cascade = state.mapper.cascade_iterator("merge", state, lambda part: not part.transient)
        for merged in (state, *(part for _, _, part, _ in cascade)):
            note_stored_copy(merged)


def note_stored_copy(state: State) -> None:
    """Record that the values of a new object are stored, though it never enters the session."""
    state.info[_HAS_STORED_COPY] = True


def note_failed_constructor(state: State, *_arguments: object) -> None:
    """Record an object that its caller never receives. A listener for ``init_failure``."""
    state.info[_IS_INCOMPLETE] = True


def is_incomplete(state: State) -> bool:
    """Return whether an object's constructor has raised, perhaps after a backref had listed it."""
    return _IS_INCOMPLETE in state.info


def _received(holder: object, relationship: Relationship) -> list[object]:
    """Return the targets that a relationship may have received since the last flush."""
    state = instance_state(holder)
    if relationship.key not in state.committed_state:
        return []
    if not relationship.uselist:
        return [state.dict.get(relationship.key)]
    return list(attributes.get_history(holder, relationship.key, _WITHOUT_LOADING).added or ())


def _is_unadded(root: State) -> bool:
    """An aggregate that was expunged or rolled back has been added, and was left out on purpose."""
    if not root.transient or root.insert_order is not None:
        return False
    return not (_HAS_STORED_COPY in root.info or is_incomplete(root))


def _check_added(holder: object, relationship: Relationship, root: AggregateRoot) -> None:
    is_stored = instance_state(holder).persistent
    if is_stored and _is_unadded(instance_state(root)) and _is_listed(holder, relationship, root):
        name = type(root).__name__
        raise UnitOfWorkError(
            f"{relationship} has a new {name} that was never added, so neither it nor its events "
            "would be stored: call work.add() or session.add(). To discard it, set its reference "
            f"to the {type(holder).__name__} to None, or roll back a savepoint"
        )


def _is_listed(holder: object, relationship: Relationship, root: AggregateRoot) -> bool:
    """Look at both sides, because a flush forgets the additions to a list that is not loaded."""
    if id(root) in map(id, loaded_members(instance_state(holder), relationship)):
        return True
    state = instance_state(root)
    return any(
        id(holder) in map(id, loaded_members(state, reference))
        for reference in state.mapper.relationships
        if reference.back_populates == relationship.key
    )
