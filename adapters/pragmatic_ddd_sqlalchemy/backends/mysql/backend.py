"""The parts of the back end for MySQL and MariaDB."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.mysql.cdc import cdc_sql
from pragmatic_ddd_sqlalchemy.backends.mysql.outbox import MySqlDialect
from pragmatic_ddd_sqlalchemy.backends.mysql.syntax import MySqlSyntax

MYSQL = Backend(
    names=("mysql", "mariadb"),
    syntax=MySqlSyntax(),
    outbox=MySqlDialect.for_table,
    cdc=cdc_sql,
)
