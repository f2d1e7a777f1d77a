"""Finds the rows that cannot be reused, because their replacements exchange unique values.

A flush first updates the reused rows, in the order of ``Session.new``. It then updates the stored
objects, and inserts last. Deleting a reused row first turns its update into an insert.

Only certain conflicts count, because a row must stay in place if the database accepts its update.
"""

from collections.abc import Collection, Mapping

import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.session.ownership.replacements import (
    UniqueValue,
    unique_values,
    with_new_unique_values,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State


def conflicting_rows(
    session: Session, reused: Mapping[State, State], deleted: Collection[State]
) -> set[State]:
    """Return the replaced objects whose rows would violate a unique key if they were updated.

    Args:
        session: The session.
        reused: Each new object that takes over a row, with the deleted object of that row.
        deleted: The objects that the flush deletes.
    """
    written = with_new_unique_values(session)
    released_later: set[UniqueValue] = set()
    for state in written:
        if state.persistent and state not in deleted:
            released_later |= _checked_values(state, stored=True)
    conflicting: set[State] = set()
    taken_earlier: set[UniqueValue] = set()
    for replacement in written:
        if replacement not in reused:
            continue
        old_values = _checked_values(reused[replacement], stored=True)
        new_values = _checked_values(replacement, stored=False)
        if old_values & taken_earlier or new_values & released_later:
            conflicting.add(reused[replacement])
        else:
            taken_earlier |= new_values
    return conflicting


def _checked_values(state: State, *, stored: bool) -> set[UniqueValue]:
    values = unique_values(state, stored=stored, ignores_case=False)
    return {(key, text) for key, text in values if _is_checked_for_every_row(key)}


def _is_checked_for_every_row(key: object) -> bool:
    if isinstance(key, sa.UniqueConstraint):
        return not (key.deferrable or key.initially)
    if isinstance(key, sa.Index):
        is_partial = any(option.endswith("_where") for option in key.dialect_kwargs)
        return not is_partial and len(key.columns) == len(key.expressions)
    return False
