"""Adds and removes event listeners, and lists the events that the library uses."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy.exc import InvalidRequestError

SessionEvent = Literal[
    "after_transaction_create",
    "after_begin",
    "do_orm_execute",
    "before_flush",
    "after_flush",
    "before_commit",
    "after_commit",
    "after_rollback",
    "after_transaction_end",
    "after_attach",
    "pending_to_transient",
    "persistent_to_transient",
    "persistent_to_detached",
    "deleted_to_detached",
]
MapperEvent = Literal[
    "instrument_class",
    "after_mapper_constructed",
    "before_mapper_configured",
    "mapper_configured",
    "after_configured",
    "init",
    "init_failure",
    "load",
    "refresh",
    "refresh_flush",
    "before_insert",
    "after_insert",
    "before_update",
    "after_update",
    "before_delete",
    "after_delete",
]
AttributeEvent = Literal["attribute_instrument", "set", "append", "remove", "bulk_replace"]
ConnectionEvent = Literal[
    "begin",
    "commit",
    "rollback",
    "savepoint",
    "release_savepoint",
    "rollback_savepoint",
    "before_execute",
    "before_cursor_execute",
    "after_cursor_execute",
]
_DialectEvent = Literal["handle_error"]
_PoolEvent = Literal["connect", "checkout", "reset", "checkin", "invalidate", "detach"]
_TableEvent = Literal["column_reflect", "after_create"]

_Event = Literal[
    SessionEvent,
    MapperEvent,
    AttributeEvent,
    ConnectionEvent,
    _DialectEvent,
    _PoolEvent,
    _TableEvent,
]


def add_listener(
    target: object, name: _Event, listener: Callable[..., object], **options: bool
) -> None:
    """Like ``event.listen``, but works on connections of an ``execution_options()`` engine."""
    try:
        sa.event.listen(target, name, listener, **options)
    except InvalidRequestError:
        if not isinstance(target, sa.Connection):
            raise
        with _flat_dispatch(target, name):
            sa.event.listen(target, name, listener, **options)


def remove_listener(target: object, name: _Event, listener: Callable[..., object]) -> None:
    """Undo ``add_listener``."""
    try:
        sa.event.remove(target, name, listener)
    except InvalidRequestError:
        if not isinstance(target, sa.Connection):
            raise
        with _flat_dispatch(target, name):
            sa.event.remove(target, name, listener)


@contextlib.contextmanager
def _flat_dispatch(connection: sa.Connection, name: str) -> Iterator[None]:
    """Work around SQLAlchemy 2.0.36, which rejects a target with two levels of parent dispatchers.

    The private names are used only on versions that have this bug.
    """
    dispatch: Any = connection.dispatch
    getattr(dispatch, name)  # binds the event to the real parent, so the engine's listeners run
    parent = dispatch.parent
    try:
        dispatch.parent = parent.local
        yield
    finally:
        dispatch.parent = parent
