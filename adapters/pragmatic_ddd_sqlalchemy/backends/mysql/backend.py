"""The parts of the back end for MySQL and MariaDB."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.mysql.cdc import cdc_sql
from pragmatic_ddd_sqlalchemy.backends.mysql.connections import MySqlConnections
from pragmatic_ddd_sqlalchemy.backends.mysql.errors import causes_of
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import MySqlDialect
from pragmatic_ddd_sqlalchemy.backends.mysql.rollbacks import MySqlRollbackRules
from pragmatic_ddd_sqlalchemy.backends.mysql.server import MySqlServer
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax
from pragmatic_ddd_sqlalchemy.backends.mysql.transactions import MySqlTransactionRules

MYSQL = Backend(
    names=("mysql", "mariadb"),
    syntax=MySqlSyntax(),
    outbox=MySqlDialect.for_table,
    cdc=cdc_sql,
    causes_of=causes_of,
    connections=MySqlConnections(),
    server=MySqlServer(),
    transactions=MySqlTransactionRules(),
    rollbacks=MySqlRollbackRules(),
)
