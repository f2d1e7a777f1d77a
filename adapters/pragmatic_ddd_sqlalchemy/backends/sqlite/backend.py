"""The parts of the back end for SQLite."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.sqlite.outbox import SqliteDialect
from pragmatic_ddd_sqlalchemy.backends.sqlite.syntax import SqliteSyntax

SQLITE = Backend(
    names=("sqlite",),
    syntax=SqliteSyntax(),
    outbox=SqliteDialect.for_table,
    cdc=None,
)
