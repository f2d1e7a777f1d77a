"""Adds and removes the event listeners of one connection."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.exc import InvalidRequestError


def add_listener(
    connection: sa.Connection, name: str, listener: Callable[..., object], *, retval: bool = False
) -> None:
    """Like ``event.listen``, but works on connections of an ``execution_options()`` engine."""
    try:
        sa.event.listen(connection, name, listener, retval=retval)
    except InvalidRequestError:
        with _flat_dispatch(connection, name):
            sa.event.listen(connection, name, listener, retval=retval)


def remove_listener(connection: sa.Connection, name: str, listener: Callable[..., object]) -> None:
    """Undo ``add_listener``."""
    try:
        sa.event.remove(connection, name, listener)
    except InvalidRequestError:
        with _flat_dispatch(connection, name):
            sa.event.remove(connection, name, listener)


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
