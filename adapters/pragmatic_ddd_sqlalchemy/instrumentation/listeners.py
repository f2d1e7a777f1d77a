"""Adds and removes event listeners, and lists the events that the library uses."""

from collections.abc import Callable
from typing import Literal

import sqlalchemy as sa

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
    """Like ``event.listen``, but only for the events that this module lists."""
    sa.event.listen(target, name, listener, **options)


def remove_listener(target: object, name: _Event, listener: Callable[..., object]) -> None:
    """Undo ``add_listener``."""
    sa.event.remove(target, name, listener)
