"""Finds out whether a session that the user's code commits has writes that are not stored yet."""

import contextlib
import functools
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
from pragmatic_ddd_sqlalchemy.instrumentation.methods import OverriddenMethod, override_methods
from pragmatic_ddd_sqlalchemy.primitives.sql import COMMENTS
from pragmatic_ddd_sqlalchemy.primitives.sql_text import is_writing
from pragmatic_ddd_sqlalchemy.session.structure.composites import is_modified
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_ENDS_TRANSACTION = re.compile(r"\s*(COMMIT|ROLLBACK)(\s+WORK)?[\s;]*$", re.IGNORECASE)
_CALLS_PROCEDURE = re.compile(rf"{COMMENTS}CALL\b", re.IGNORECASE | re.DOTALL)
_LOADING_METHODS: tuple[OverriddenMethod, ...] = ("get", "execute", "scalar", "scalars")


@attrs.define(eq=False)
class UncommittedWrites:
    """Watches the writes of one transaction of a session, until ``close``.

    Attributes:
        is_async: Whether the transaction has a connection of an async driver.
    """

    is_async: bool = False
    _written: set[sa.Connection] = attrs.field(factory=set, init=False)
    _listeners: contextlib.ExitStack = attrs.field(factory=contextlib.ExitStack, init=False)
    _exempt: dict[int, object] = attrs.field(factory=dict, init=False)  # by id()
    _counts_events: bool = attrs.field(default=True, init=False)
    _is_used: bool = attrs.field(default=True, init=False)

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
        self._exempt = _unflushed_objects(session)
        self._counts_events = not _has_events(session)
        # Finding changes in place takes long, so it waits until the session is used.
        self._is_used = False
        methods = {name: getattr(session, name) for name in _LOADING_METHODS}
        methods["flush"] = functools.partial(self._flush, session, session.flush)
        overrides = {
            name: functools.partial(self._use, session, method) for name, method in methods.items()
        }
        self._listeners.callback(override_methods(session, overrides))

    def need_commit(self, session: Session) -> bool:
        """Return whether it has a write, sent or not, that only the session's commit can store."""
        if self._has_own_changes(session) or (self._counts_events and _has_events(session)):
            return True
        return any(
            not _is_borrowed(session, connection)
            and (connection.invalidated or not is_autocommit(connection))
            for connection in self._written
            if connection.in_transaction()
        )

    def close(self) -> None:
        """Stop watching."""
        self._listeners.close()

    def _use(
        self, session: Session, method: Callable[..., object], /, *args: object, **options: object
    ) -> object:
        if not self._is_used:
            self._is_used = True
            known = _unflushed_objects(session)
            _flag_changes_in_place(session)
            found = _unflushed_objects(session)
            self._exempt |= {key: found[key] for key in found.keys() - known.keys()}
        return method(*args, **options)

    def _flush(
        self, session: Session, flush: Callable[..., None], /, *args: object, **options: object
    ) -> None:
        is_exempt = bool(self._exempt) and not self._has_own_changes(session)
        written = set(self._written)
        flush(*args, **options)
        if is_exempt:
            self._written = written
            self._exempt = _unflushed_objects(session)

    def _has_own_changes(self, session: Session) -> bool:
        if self._is_used:
            _flag_changes_in_place(session)
        return not _unflushed_objects(session).keys() <= self._exempt.keys()


def has_unsent_writes(session: Session) -> bool:
    """Return whether a session has changes that it has not flushed, or events or jobs."""
    return _has_events(session) or bool(_unflushed_objects(session))


def _has_events(session: Session) -> bool:
    stack = session.outbox_work.stack if isinstance(session, OutboxSession) else None
    return stack is not None and stack.has_events


def _flag_changes_in_place(session: Session) -> None:
    """Make them appear in ``session.dirty``, without a query."""
    if isinstance(session, OutboxSession):
        session.outbox_work.mutations.before_discarding()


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
