"""Reports the changes in place that the commit of a plain session does not store.

Storing them would break a program that edits a loaded value only for its response.
"""

from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import mutable_attributes

_OBJECTS_PER_LATER_COMMIT = 100


def warn_of_untracked_changes(session: Session, *, is_first_commit: bool) -> None:
    """Compare the session's aggregates with their snapshots. Call this after the last flush."""
    states = session.identity_map.all_states()
    if not is_first_commit:
        # Otherwise a script that commits once for each loaded object would take quadratic time.
        states = states[-_OBJECTS_PER_LATER_COMMIT:]
    for state in states:
        cls: type = state.class_
        mutable = mutable_attributes(cls)
        for name in () if mutable is None else mutable.changed_columns(state):
            misuse.once("change-in-place-not-stored", cls, name).warn(
                f"{cls.__name__}.{name} was changed in place, which a plain session does not "
                "store: assign a new value, or make the change in a command. If the change should "
                "not be stored, make it on a copy of the value"
            )
