"""Reports the changes in place that the commit of a plain session does not store.

Storing them would break a program that edits a loaded value only for its response.
"""

from collections.abc import Iterable

from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import mutable_attributes

_OBJECTS_PER_LATER_COMMIT = 10


def warn_of_untracked_changes(
    session: Session, written: Iterable[object], *, is_first_commit: bool
) -> None:
    """Compare aggregates with their snapshots, after the commit has flushed ``written``."""
    states = session.identity_map.all_states()
    if not is_first_commit:
        # Otherwise a script that commits once for each loaded object would take quadratic time.
        states = [*map(instance_state, written), *states[-_OBJECTS_PER_LATER_COMMIT:]]
    for state in states:
        cls: type = state.class_
        mutable = mutable_attributes(cls)
        for name in () if mutable is None else mutable.changed_columns(state):
            misuse.once("change-in-place-not-stored", cls, name).warn(
                f"{cls.__name__}.{name} was changed in place, which a plain session does not "
                "store: make the change in a command, or call flag_modified(). Otherwise leave "
                "the loaded value unchanged, and edit a deep copy, which you can then assign"
            )
