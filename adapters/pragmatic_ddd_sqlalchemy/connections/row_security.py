"""Detects PostgreSQL row-level security that hides the library's rows from the connected role.

A hidden row causes no error: a relay finds nothing to send, and reports an empty backlog.
"""

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import HiddenRows
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of

_misuse = MisuseLog(__name__)


def warn_of_hidden_rows(table: sa.Table, connection: sa.Connection) -> None:
    """Log the result of ``hidden_rows``, if any."""
    if (hidden := hidden_rows(table, connection)) is not None:
        _misuse.always("row-level-security").warn("%s: %s", hidden.problem, hidden.fix)


def hidden_rows(table: sa.Table, connection: sa.Connection) -> HiddenRows | None:
    """Describe a table's row-level security, unless this role reaches all of its rows."""
    return backend_of(connection.dialect).catalog.hidden_rows(table, connection)
