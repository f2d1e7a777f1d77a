"""The parts of the back end for PostgreSQL."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.timers import TimerSql
from pragmatic_ddd_sqlalchemy.backends.postgresql.catalog import PostgreSqlCatalog
from pragmatic_ddd_sqlalchemy.backends.postgresql.cdc import cdc_sql
from pragmatic_ddd_sqlalchemy.backends.postgresql.connections import PostgreSqlConnections
from pragmatic_ddd_sqlalchemy.backends.postgresql.deliveries import PostgreSqlDeliverySql
from pragmatic_ddd_sqlalchemy.backends.postgresql.doctor import PostgreSqlChecks
from pragmatic_ddd_sqlalchemy.backends.postgresql.inboxes import INBOXES
from pragmatic_ddd_sqlalchemy.backends.postgresql.notifications import PostgreSqlNotifications
from pragmatic_ddd_sqlalchemy.backends.postgresql.operations import PostgreSqlOperationsSql
from pragmatic_ddd_sqlalchemy.backends.postgresql.outbox import PostgreSqlDialect
from pragmatic_ddd_sqlalchemy.backends.postgresql.read_models import PostgreSqlReadModelSql
from pragmatic_ddd_sqlalchemy.backends.postgresql.rollbacks import PostgreSqlRollbackRules
from pragmatic_ddd_sqlalchemy.backends.postgresql.server import PostgreSqlServer
from pragmatic_ddd_sqlalchemy.backends.postgresql.single_statements import SHORTCUTS
from pragmatic_ddd_sqlalchemy.backends.postgresql.syntax import PostgreSqlSyntax
from pragmatic_ddd_sqlalchemy.backends.postgresql.transactions import PostgreSqlTransactionRules
from pragmatic_ddd_sqlalchemy.backends.postgresql.user_columns import PostgreSqlUserColumns
from pragmatic_ddd_sqlalchemy.backends.postgresql.user_tables import PostgreSqlUserTables

POSTGRESQL = Backend(
    name="postgresql",
    syntax=PostgreSqlSyntax(),
    outbox=PostgreSqlDialect.for_table,
    cdc=cdc_sql,
    connections=PostgreSqlConnections(),
    server=PostgreSqlServer(),
    transactions=PostgreSqlTransactionRules(),
    rollbacks=PostgreSqlRollbackRules(),
    doctor=PostgreSqlChecks(),
    operations=PostgreSqlOperationsSql(),
    read_models=PostgreSqlReadModelSql(),
    user_columns=PostgreSqlUserColumns(),
    user_tables=PostgreSqlUserTables(),
    timers=TimerSql(current_schema="current_schema()", polls_in_autocommit=True),
    inboxes=INBOXES,
    catalog=PostgreSqlCatalog(),
    deliveries=PostgreSqlDeliverySql(),
    shortcuts=SHORTCUTS,
    notifications=PostgreSqlNotifications(),
)
