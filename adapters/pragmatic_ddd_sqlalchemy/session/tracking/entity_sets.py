"""Reports a mapped set that no longer finds a member, because a flush has generated its id.

The hash of an entity follows its id. Rehashing the set would break working programs: after
``tasks |= wanted`` and a flush, ``tasks &= wanted`` would delete the new tasks, because ``wanted``
still has their old hashes.
"""

from sqlalchemy.orm import Session

from pragmatic_ddd.domain import Entity
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse


def warn_of_changed_hashes(session: Session) -> None:
    """Check the sets that have received a new entity. Call this in ``after_flush``."""
    new = session.new
    if not any(isinstance(instance, Entity) for instance in new):
        return
    for holder in (*new, *session.dirty):
        for name, members in list(vars(holder).items()):
            if not isinstance(members, set):
                continue
            lost = [member for member in members if member in new and member not in members]
            if lost:
                cls: type = type(holder)
                misuse.once("set-member-hash-changed", cls, name).warn(
                    f"{cls.__name__}.{name} no longer finds or discards a new "
                    f"{type(lost[0]).__name__}, whose hash has changed with its generated id: use "
                    "a list, assign the id in the constructor, or write "
                    "__hash__ = object.__hash__ and __eq__ = object.__eq__ in that class"
                )
