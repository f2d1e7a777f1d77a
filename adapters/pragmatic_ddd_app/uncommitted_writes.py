"""Finds out whether a session that the user's code commits has writes that are not stored yet."""

import contextlib
import re
from collections.abc import Callable
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.connections.engine import is_autocommit
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import (
    ConnectionEvent,
    add_listener,
    remove_listener,
)
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods
from pragmatic_ddd_sqlalchemy.primitives.sql import COMMENTS
from pragmatic_ddd_sqlalchemy.primitives.sql_text import is_writing
from pragmatic_ddd_sqlalchemy.session.structure.composites import is_modified
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_ENDS_TRANSACTION = re.compile(r"\s*(COMMIT|ROLLBACK)(\s+WORK)?[\s;]*$", re.IGNORECASE)
_CALLS_PROCEDURE = re.compile(rf"{COMMENTS}CALL\b", re.IGNORECASE | re.DOTALL)


@attrs.define(eq=False)
class UncommittedWrites:
    """Watches the writes of one transaction of a session, until ``close``.

    Attributes:
        is_async: Whether the transaction has a connection of an async driver.
    """

    is_async: bool = False
    _written: set[sa.Connection] = attrs.field(factory=set, init=False)
    _listeners: contextlib.ExitStack = attrs.field(factory=contextlib.ExitStack, init=False)
    # The unflushed objects of the transaction's owner, if it had unsent writes before the watch.
    _exempt: dict[int, object] | None = attrs.field(default=None, init=False)

    def watch(self, connection: sa.Connection) -> None:
        """Start watching a connection of the transaction."""
        self.is_async |= connection.dialect.is_async
        before_savepoints: list[bool] = []

        def note(_connection: object, _cursor: object, statement: str, *_: object) -> None:
            if is_writing(statement) and not _CALLS_PROCEDURE.match(statement):  # it may only read
                self._written.add(connection)
            elif _ENDS_TRANSACTION.match(statement):
                end_transaction()

        def end_transaction(*_: object) -> None:
            """The session does not notice if a statement or its connection does this."""
            self._written.discard(connection)

        def end_savepoint(*_: object) -> bool:
            return before_savepoints.pop() if before_savepoints else False  # or it began earlier

        def roll_back_savepoint(*_: object) -> None:
            if not end_savepoint():
                self._written.discard(connection)

        listeners: dict[ConnectionEvent, Callable[..., Any]] = {
            "after_cursor_execute": note,
            "commit": end_transaction,
            "savepoint": lambda *_: before_savepoints.append(connection in self._written),
            "release_savepoint": end_savepoint,
            "rollback_savepoint": roll_back_savepoint,
        }
        for name, listener in listeners.items():
            add_listener(connection, name, listener)
            self._listeners.callback(remove_listener, connection, name, listener)

    def exempt_unsent(self, session: Session) -> None:
        """Do not count the writes that the session has not sent yet, even if it flushes them."""
        if not has_unsent_writes(session):
            return
        self._exempt = _unflushed_objects(session)
        flush = session.flush

        def flush_uncounted(*arguments: Any, **options: Any) -> None:  # noqa: ANN401  # passed on
            if self._has_own_unsent(session):
                flush(*arguments, **options)
                return
            written = set(self._written)
            flush(*arguments, **options)
            self._written = written
            self._exempt = _unflushed_objects(session)

        self._listeners.callback(override_methods(session, {"flush": flush_uncounted}))

    def need_commit(self, session: Session) -> bool:
        """Return whether it has a write, sent or not, that only the session's commit can store."""
        return self._has_own_unsent(session) or any(
            not _is_borrowed(session, connection)
            and (connection.invalidated or not is_autocommit(connection))
            for connection in self._written
            if connection.in_transaction()
        )

    def close(self) -> None:
        """Stop watching."""
        self._listeners.close()

    def _has_own_unsent(self, session: Session) -> bool:
        if self._exempt is None:
            return has_unsent_writes(session)
        return not _unflushed_objects(session).keys() <= self._exempt.keys()


def has_unsent_writes(session: Session) -> bool:
    """Return whether a session has changes that it has not flushed, or events or jobs."""
    stack = session.outbox_work.stack if isinstance(session, OutboxSession) else None
    if stack is not None and stack.has_events:
        return True
    return bool(session.new or session.deleted or any(map(is_modified, session.dirty)))


def _unflushed_objects(session: Session) -> dict[int, object]:
    """Return the objects that a flush would write, by their ``id()``."""
    changed = (*session.new, *session.deleted, *filter(is_modified, session.dirty))
    return {id(instance): instance for instance in changed}


def _is_borrowed(session: Session, connection: sa.Connection) -> bool:
    """Return whether the session was given the connection, whose owner writes and commits too."""
    try:
        return session.get_bind() is connection
    except Exception:  # noqa: BLE001  # it chooses a bind for each model, in code of its own
        return False
