"""The parts of the back end for MySQL and MariaDB."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.interfaces.timers import TimerSql
from pragmatic_ddd_sqlalchemy.backends.mysql.catalog import MySqlCatalog
from pragmatic_ddd_sqlalchemy.backends.mysql.cdc import cdc_sql
from pragmatic_ddd_sqlalchemy.backends.mysql.connections import MySqlConnections
from pragmatic_ddd_sqlalchemy.backends.mysql.deliveries import MySqlDeliverySql
from pragmatic_ddd_sqlalchemy.backends.mysql.doctor import MySqlChecks
from pragmatic_ddd_sqlalchemy.backends.mysql.inboxes import INBOXES
from pragmatic_ddd_sqlalchemy.backends.mysql.operations import MySqlOperationsSql
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import MySqlDialect
from pragmatic_ddd_sqlalchemy.backends.mysql.read_models import MySqlReadModelSql
from pragmatic_ddd_sqlalchemy.backends.mysql.rollbacks import MySqlRollbackRules
from pragmatic_ddd_sqlalchemy.backends.mysql.server import MySqlServer
from pragmatic_ddd_sqlalchemy.backends.mysql.shortcuts import SHORTCUTS
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.backends.mysql.transactions import MySqlTransactionRules
from pragmatic_ddd_sqlalchemy.backends.mysql.user_columns import MySqlUserColumns
from pragmatic_ddd_sqlalchemy.backends.mysql.user_tables import MySqlUserTables

MYSQL = Backend(
    name="mysql",
    syntax=MySqlSyntax(),
    outbox=MySqlDialect.for_table,
    cdc=cdc_sql,
    connections=MySqlConnections(),
    server=MySqlServer(),
    transactions=MySqlTransactionRules(),
    rollbacks=MySqlRollbackRules(),
    doctor=MySqlChecks(),
    operations=MySqlOperationsSql(),
    read_models=MySqlReadModelSql(),
    user_columns=MySqlUserColumns(),
    user_tables=MySqlUserTables(),
    timers=TimerSql(current_schema="DATABASE()"),
    inboxes=INBOXES,
    catalog=MySqlCatalog(),
    deliveries=MySqlDeliverySql(),
    shortcuts=SHORTCUTS,
)
