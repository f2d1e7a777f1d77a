"""How to notice that a database has rolled back a transaction; see ``connections.rollbacks``."""

import enum
from typing import Protocol

import sqlalchemy as sa

# An execution option for a ROLLBACK statement that undoes none of the session's changes.
ONLY_RELEASES_LOCK = "pragmatic_ddd_only_releases_lock"


class Rollback(enum.Enum):
    """Whether an error has rolled back the whole transaction."""

    NO = enum.auto()
    MAYBE = enum.auto()  # ``IRollbackRules.confirms_rollback`` decides
    YES = enum.auto()


class IRollbackRules(Protocol):
    """Detects that a database has rolled back or aborted a transaction.

    After an error, a database either continues without the transaction, or aborts it. An aborted
    transaction rejects every statement, and turns its COMMIT into a rollback. The defaults detect
    neither case, and apply to unsupported databases.

    Attributes:
        continues_after_rollback: Whether it keeps accepting statements.
    """

    continues_after_rollback: bool = False

    def rollback_by(self, connection: sa.Connection, error: BaseException | None) -> Rollback:
        """Judge an error that has just occurred, without sending a statement."""
        return Rollback.NO

    def disconnect_hint(self, connection: sa.Connection) -> str | None:
        """Return why the server may have closed a connection, if its driver drops the reason."""
        return None

    def confirms_rollback(self, connection: sa.Connection) -> bool:
        """Ask the server whether a ``Rollback.MAYBE`` was one."""
        return False

    def begins_late(self, connection: sa.Connection) -> bool:
        """Return whether the driver delays BEGIN, so that being idle implies no rollback."""
        return False

    def is_known_aborted(self, connection: sa.Connection) -> bool:
        """Return whether the driver reports that the transaction is aborted."""
        return False

    def hides_abort(self, connection: sa.Connection) -> bool:
        """Return whether the driver cannot report that, so that ``is_intact`` asks the server."""
        return False

    def is_intact(self, connection: sa.Connection) -> bool:
        """Return whether the transaction is neither aborted nor ended by a statement."""
        return True
