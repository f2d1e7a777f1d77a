"""The parts of the back end for SQLite."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.timers import TimerSql
from pragmatic_ddd_sqlalchemy.backends.sqlite.catalog import SqliteCatalog
from pragmatic_ddd_sqlalchemy.backends.sqlite.connections import SqliteConnections
from pragmatic_ddd_sqlalchemy.backends.sqlite.deliveries import SqliteDeliverySql
from pragmatic_ddd_sqlalchemy.backends.sqlite.doctor import SqliteChecks
from pragmatic_ddd_sqlalchemy.backends.sqlite.inboxes import INBOXES
from pragmatic_ddd_sqlalchemy.backends.sqlite.operations import SqliteOperationsSql
from pragmatic_ddd_sqlalchemy.backends.sqlite.outbox import SqliteDialect
from pragmatic_ddd_sqlalchemy.backends.sqlite.read_models import SqliteReadModelSql
from pragmatic_ddd_sqlalchemy.backends.sqlite.rollbacks import SqliteRollbackRules
from pragmatic_ddd_sqlalchemy.backends.sqlite.syntax import SqliteSyntax
from pragmatic_ddd_sqlalchemy.backends.sqlite.transactions import SqliteTransactionRules
from pragmatic_ddd_sqlalchemy.backends.sqlite.user_columns import SqliteUserColumns
from pragmatic_ddd_sqlalchemy.backends.sqlite.user_tables import SqliteUserTables

SQLITE = Backend(
    name="sqlite",
    syntax=SqliteSyntax(),
    outbox=SqliteDialect.for_table,
    cdc=None,
    connections=SqliteConnections(),
    server=None,
    transactions=SqliteTransactionRules(),
    rollbacks=SqliteRollbackRules(),
    doctor=SqliteChecks(),
    operations=SqliteOperationsSql(),
    read_models=SqliteReadModelSql(),
    user_columns=SqliteUserColumns(),
    user_tables=SqliteUserTables(),
    timers=TimerSql(current_schema="NULL"),
    inboxes=INBOXES,
    catalog=SqliteCatalog(),
    deliveries=SqliteDeliverySql(),
)
