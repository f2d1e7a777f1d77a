"""Lets a handler or its middleware select a tenant's schema, and keeps it across commits."""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction

from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods

_LOCAL_SETTING = re.compile(
    r"\s*(?:SET\s+LOCAL|SELECT\s+(?:pg_catalog\.)?set_config)\b", re.IGNORECASE
)
_OPTION = "schema_translate_map"
_EARLIER_MAPS = "pragmatic_ddd.earlier_schema_maps"  # keys in ``Session.info``
_SELECTED = "pragmatic_ddd.selected_schemas"

_current: ContextVar[SelectedSchemas | None] = ContextVar("selected_schemas", default=None)


@contextlib.contextmanager
def accepting_schema_map(session: Session) -> Iterator[None]:
    """Make ``session.connection(execution_options=...)`` apply the map to an open connection.

    SQLAlchemy would ignore it, because marking the event has already connected the session.
    """
    connect = session.connection

    def connection(
        bind_arguments: dict[str, Any] | None = None,
        execution_options: Mapping[str, Any] | None = None,
        **keywords: object,
    ) -> sa.Connection:
        others = dict(execution_options or {})
        has_map = _OPTION in others
        schemas = others.pop(_OPTION, None)
        found = connect(bind_arguments=bind_arguments, execution_options=others or None, **keywords)
        if has_map:
            _apply(schemas, session, found)
        return found

    restore_methods = override_methods(session, {"connection": connection})
    try:
        yield
    finally:
        restore_methods()


@attrs.define(eq=False)
class SelectedSchemas:
    """Applies the maps that middleware has selected to the later transactions of an attempt.

    A commit releases the connection, so the next row would otherwise enter the default schema.
    It also ends PostgreSQL's ``SET LOCAL``, so the middleware's settings are repeated too.

    Attributes:
        applies_to: Returns whether a session belongs to the attempt.
    """

    applies_to: Callable[[Session], bool]
    _connections: list[sa.Connection] = attrs.field(factory=list, init=False)
    _kept: dict[sa.Engine, object] | None = attrs.field(default=None, init=False)
    # Statements with their parameters, whose form depends on the driver.
    _settings: list[tuple[sa.Engine, str, Any]] = attrs.field(factory=list, init=False)
    _listeners: contextlib.ExitStack = attrs.field(factory=contextlib.ExitStack, init=False)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the transactions that begin in the block. Call ``listen_for_schemas`` first."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            self._listeners.close()

    def keep(self, session: Session) -> None:
        """Keep the maps so far. One that the handler selects lasts for a transaction, as usual."""
        self._listeners.close()
        self._kept = {
            connection.engine: _map_of(connection)
            for connection in self._connections
            if _has_own_map(connection)
        }
        session.info[_SELECTED] = self  # for a commit after the scopes have ended

    def after_begin(self, session: Session, connection: sa.Connection) -> None:
        """Note a new transaction, or give it the map and the settings."""
        if self._kept is None:
            self._connections.append(connection)
            self._record_settings(connection)
            return
        if connection.engine in self._kept and not _has_own_map(connection):
            _apply(self._kept[connection.engine], session, connection)
        for engine, statement, parameters in self._settings:
            if engine is connection.engine:
                connection.exec_driver_sql(statement, parameters).close()

    def _record_settings(self, connection: sa.Connection) -> None:
        def record(
            _connection: object, _cursor: object, statement: str, parameters: object, *_: object
        ) -> None:
            if _LOCAL_SETTING.match(statement):
                self._settings.append((connection.engine, statement, parameters))

        add_listener(connection, "after_cursor_execute", record)
        self._listeners.callback(remove_listener, connection, "after_cursor_execute", record)


@functools.cache
def listen_for_schemas() -> None:
    """Listen on the class, because ``scoped_session.remove()`` replaces the session."""
    add_listener(Session, "after_begin", _after_begin)


def _after_begin(session: Session, begun: SessionTransaction, connection: sa.Connection) -> None:
    selected = session.info.get(_SELECTED) or _current.get()
    if selected is not None and begun.parent is None and selected.applies_to(session):
        selected.after_begin(session, connection)


def _apply(schemas: Any, session: Session, connection: sa.Connection) -> None:  # noqa: ANN401  # an execution option
    """Set the map for one transaction, even on a connection that outlives it, as in a test."""
    if _EARLIER_MAPS not in session.info:
        session.info[_EARLIER_MAPS] = {}
        add_listener(session, "after_transaction_end", _restore)
    session.info[_EARLIER_MAPS].setdefault(connection, _map_of(connection))
    connection.execution_options(schema_translate_map=schemas)


def _restore(session: Session, ended: SessionTransaction) -> None:
    earlier_maps = session.info.get(_EARLIER_MAPS)
    while earlier_maps and ended.parent is None:
        connection, schemas = earlier_maps.popitem()
        if not connection.closed:
            connection.execution_options(schema_translate_map=schemas)


def _has_own_map(connection: sa.Connection) -> bool:
    return _map_of(connection) is not _map_of(connection.engine)


def _map_of(bind: sa.Engine | sa.Connection) -> Any:  # noqa: ANN401  # an execution option
    return bind.get_execution_options().get(_OPTION)
