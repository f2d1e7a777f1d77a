"""Follows the savepoints of a connection's owner, which can undo what a session has committed."""

from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener

_Frames = list[list[Callable[[], None]]]

# The callbacks of each open savepoint. The first list is for all that began before the first call.
_frames: WeakKeyDictionary[sa.RootTransaction, _Frames] = WeakKeyDictionary()
_followed: WeakSet[sa.Connection] = WeakSet()


def on_savepoint_rollback(connection: sa.Connection, callback: Callable[[], None]) -> None:
    """Call back if a savepoint that is open now is rolled back."""
    root = connection.get_transaction()
    if root is None or not connection.in_nested_transaction():
        return
    _frames.setdefault(root, [[]])[-1].append(callback)
    if connection not in _followed:
        _followed.add(connection)
        add_listener(connection, "savepoint", _begin)
        add_listener(connection, "release_savepoint", _release)
        add_listener(connection, "rollback_savepoint", _roll_back)


def _frames_of(connection: sa.Connection) -> _Frames:
    root = connection.get_transaction()
    return _frames[root] if root is not None and root in _frames else [[]]


def _begin(connection: sa.Connection, *_: object) -> None:
    _frames_of(connection).append([])


def _release(connection: sa.Connection, *_: object) -> None:
    frames = _frames_of(connection)
    if len(frames) > 1:
        released = frames.pop()
        frames[-1] += released


def _roll_back(connection: sa.Connection, *_: object) -> None:
    frames = _frames_of(connection)
    while frames[-1]:
        frames[-1].pop()()
    if len(frames) > 1:
        frames.pop()
