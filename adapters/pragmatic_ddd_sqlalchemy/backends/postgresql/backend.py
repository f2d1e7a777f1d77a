"""The parts of the back end for PostgreSQL."""

from pragmatic_ddd_sqlalchemy.backends.backend import Backend
from pragmatic_ddd_sqlalchemy.backends.postgresql.cdc import cdc_sql
from pragmatic_ddd_sqlalchemy.backends.postgresql.outbox import PostgreSqlDialect
from pragmatic_ddd_sqlalchemy.backends.postgresql.syntax import PostgreSqlSyntax

POSTGRESQL = Backend(
    names=("postgresql",),
    syntax=PostgreSqlSyntax(),
    outbox=PostgreSqlDialect.for_table,
    cdc=cdc_sql,
)
