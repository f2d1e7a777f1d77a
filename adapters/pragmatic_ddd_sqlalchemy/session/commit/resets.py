"""Omits the pool's needless ROLLBACK after the commit of a command or a handler."""

from collections.abc import Callable
from weakref import ref

import attrs
import sqlalchemy as sa
from sqlalchemy import PoolProxiedConnection
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.backends.selection import transactions_of
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method
from pragmatic_ddd_sqlalchemy.session.state.savepoints import EventStatus, FrameStack

_SKIPS_RESETS = "_pragmatic_ddd_skips_resets"
_COMMIT_KEY = "pragmatic_ddd.commit"  # in the info of a pooled connection


def skip_resets(session: Session, stack: FrameStack) -> None:
    """Let a session that has just committed return its connections without the pool's ROLLBACK.

    Only MySQL's drivers send it without a transaction, which costs a round trip. It is omitted only
    if nothing can have begun another transaction::

        COMMIT ──▶ after_commit listeners ──▶ the pool's reset listeners ──▶ ROLLBACK

    An ``after_commit`` listener of the application keeps it, because that may hold the driver's
    connection. So does a transaction that SQLAlchemy knows of, or that the driver reveals.
    """
    for root in stack.shares:
        connection = root.connection
        dialect = connection.dialect
        if dialect.driver not in transactions_of(dialect).drivers_without_reset:
            continue
        if not _is_open(connection) or _has_foreign_listener(session):
            continue
        if _SKIPS_RESETS not in vars(dialect):
            vars(dialect)[_SKIPS_RESETS] = True
            wrap_method(dialect, "do_rollback", _roll_back)
        connection.info[_COMMIT_KEY] = _Commit(ref(connection), stack.status)


@attrs.frozen(eq=False)
class _Commit:
    """A session's commit on a connection.

    Attributes:
        connection: The reference is weak, because the pool keeps this object.
        status: Shows whether the session's transaction has ended. A connection that is still open
            then belongs to the application.
    """

    connection: ref[sa.Connection]
    status: EventStatus

    def has_left_idle(self, pooled: PoolProxiedConnection) -> bool:
        """Return whether the session is now returning this connection, without a transaction."""
        connection = self.connection()
        if self.status.has_ended or connection is None or not _is_open(connection):
            return False
        if connection.connection is not pooled or connection.in_transaction():
            return False
        return transactions_of(connection.dialect).is_known_idle(pooled)


def _roll_back(
    do_rollback: Callable[[PoolProxiedConnection], None], pooled: PoolProxiedConnection
) -> None:
    try:
        commit: _Commit | None = pooled.info.pop(_COMMIT_KEY, None)
    except AttributeError, NotImplementedError:  # a bare connection, or an engine's first one
        commit = None
    if commit is None or not commit.has_left_idle(pooled):
        do_rollback(pooled)


def _is_open(connection: sa.Connection) -> bool:
    return not (connection.closed or connection.invalidated)


def _has_foreign_listener(session: Session) -> bool:
    for listener in session.dispatch.after_commit:
        function = getattr(listener, "func", listener)  # it may be a partial
        if not str(getattr(function, "__module__", None)).startswith("pragmatic_ddd_"):
            return True
    return False
