"""How far the commit of a session's outermost transaction has come.

::

    OPEN ◀──▶ FLUSHING
     ├──────▶ INSERTING ──┐
     └─ no events ────────┴──▶ SEALED ──▶ COMMITTED

If the store rejects the INSERT, the phase returns to ``OPEN``. A rollback leaves the phase as it
is, and savepoints do not affect it.
"""

import enum


class CommitPhase(enum.Enum):
    """The phase of a transaction.

    Attributes:
        OPEN: The commit has not begun, or has inserted no event yet and can be repeated.
        FLUSHING: The commit's own flush is running. It writes every aggregate that has events.
        INSERTING: The INSERT of the events has begun, so another commit could store them twice.
        SEALED: The events are in the outbox, and no more can be raised. COMMIT comes next.
        COMMITTED: The database has confirmed the COMMIT.
    """

    OPEN = enum.auto()
    FLUSHING = enum.auto()
    INSERTING = enum.auto()
    SEALED = enum.auto()
    COMMITTED = enum.auto()
