"""Keeps MariaDB's snapshot isolation from failing the library's writes in a user's transaction.

With ``innodb_snapshot_isolation``, the default since 11.6.2, locking a row that has changed since
the snapshot rolls back the whole transaction. Unrelated transactions share some of the library's
rows, such as the timer of a debounced job, and those statements need only the latest version.
"""

import contextlib
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.mysql.limits import limits_of
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener, remove_listener

# Unlike SET SESSION, this takes no round trip, and cannot stay in effect after an error.
_PREFIX = "SET STATEMENT innodb_snapshot_isolation = OFF FOR "


@contextlib.contextmanager
def without_snapshot_conflicts(connection: sa.Connection) -> Iterator[None]:
    """Let the block's statements lock the latest rows, as on MySQL. Blocks must not be nested."""
    if not limits_of(connection).has_snapshot_isolation:
        yield
        return
    add_listener(connection, "before_cursor_execute", _add_prefix, retval=True)
    try:
        yield
    finally:
        remove_listener(connection, "before_cursor_execute", _add_prefix)


def _add_prefix(
    _connection: sa.Connection, _cursor: object, statement: str, parameters: object, *_: object
) -> tuple[str, object]:
    return _PREFIX + statement, parameters
