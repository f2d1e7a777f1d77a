"""The parts of the back end for SQLite."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.sqlite.connections import SqliteConnections
from pragmatic_ddd_sqlalchemy.backends.sqlite.errors import causes_of
from pragmatic_ddd_sqlalchemy.backends.sqlite.outbox import SqliteDialect
from pragmatic_ddd_sqlalchemy.backends.sqlite.rollbacks import SqliteRollbackRules
from pragmatic_ddd_sqlalchemy.backends.sqlite.syntax import SqliteSyntax
from pragmatic_ddd_sqlalchemy.backends.sqlite.transactions import SqliteTransactionRules

SQLITE = Backend(
    names=("sqlite",),
    syntax=SqliteSyntax(),
    outbox=SqliteDialect.for_table,
    cdc=None,
    causes_of=causes_of,
    connections=SqliteConnections(),
    server=None,
    transactions=SqliteTransactionRules(),
    rollbacks=SqliteRollbackRules(),
)
