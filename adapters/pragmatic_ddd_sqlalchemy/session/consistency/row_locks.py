"""Locks the roots that have events but no version, so that their events are stored in order.

The lock makes a concurrent transaction insert its outbox rows after this one has committed. It
takes the place of the UPDATE that a version would force.
"""

from collections.abc import Iterable
from typing import Self

import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import connection_for
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack


class _LockedRoots(set[State]):
    """The roots that a transaction or savepoint has locked. Its rollback may release them."""

    def absorb(self, released: Self) -> None:
        self.update(released)


def lock_rows(session: Session, stack: FrameStack, roots: Iterable[State]) -> None:
    """Lock the rows that the transaction has not locked yet, in the same order everywhere."""
    for state in sorted(roots, key=lambda root: (root.class_.__name__, str(root.identity))):
        if any(state in frame.parts[_LockedRoots] for frame in stack.frames):
            continue
        connection = connection_for(session, state.mapper)
        if transactions_of(connection.dialect).has_concurrent_writers:
            columns = state.mapper.primary_key
            key = zip(columns, state.identity or (), strict=True)
            query = sa.select(*columns).where(*(part == value for part, value in key))
            # On PostgreSQL, this mode lets other transactions insert children, as an UPDATE does.
            connection.execute(query.with_for_update(key_share=True)).all()
        stack.top.parts[_LockedRoots].add(state)
