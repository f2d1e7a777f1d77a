"""The checks of ``doctor`` on PostgreSQL."""

from collections.abc import Iterable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import (
    IDatabaseChecks,
    IServerChecks,
    OpenTransaction,
    quoted,
    read_only_server,
)
from pragmatic_ddd_sqlalchemy.backends.postgresql.autovacuum import missing_settings
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import EVERY_ROW

_INVALID_INDEXES = sa.text("""
SELECT CAST(CAST(indexrelid AS regclass) AS text) FROM pg_index
WHERE indrelid = to_regclass(:table) AND NOT indisvalid
""")
# Unlike an identity column, a serial column needs a privilege on its sequence.
_DENIED_SEQUENCE = sa.text("""
SELECT pg_get_serial_sequence(:table, 'id') FROM pg_attribute
WHERE attrelid = to_regclass(:table) AND attname = 'id' AND attidentity = ''
    AND NOT has_sequence_privilege(pg_get_serial_sequence(:table, 'id'), 'USAGE, UPDATE')
""")
# No query text is read, because it may contain secrets.
_TRANSACTIONS = sa.text("""
SELECT pid, usename, EXTRACT(EPOCH FROM clock_timestamp() - xact_start) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL
    AND (backend_type IS NULL OR (backend_type = 'client backend' AND xact_start IS NOT NULL))
ORDER BY xact_start
""")
_IS_PREPARED = sa.text("SELECT 1 FROM pg_prepared_statements WHERE statement = current_query()")
_REPLICA_WAITS = sa.text("""
SELECT EXTRACT(EPOCH FROM clock_timestamp() - query_start) FROM pg_stat_activity
WHERE wait_event = 'SyncRep' AND query_start IS NOT NULL
""")


class PostgreSqlServerChecks(IServerChecks):
    """The checks of users and sessions on a PostgreSQL server.

    Schemas and sequences have privileges of their own.
    """

    monitoring_privilege = "pg_read_all_stats"
    end_session = "SELECT pg_terminate_backend({})"
    replica_status = "pg_stat_replication"
    missing_table_codes = ("42P01", "3F000")

    def current_user(self, connection: sa.Connection) -> str:
        user = connection.exec_driver_sql("SELECT CURRENT_USER").scalar_one()
        return quoted(str(user), connection)

    def schema_grants(self, schema: str, user: str) -> Sequence[str]:
        return [f"GRANT USAGE ON SCHEMA {schema} TO {user}"]

    def denied_sequences(self, table_name: str, connection: sa.Connection) -> Sequence[str]:
        return connection.scalars(_DENIED_SEQUENCE, {"table": table_name}).all()

    def names_prepared_statements(self, connection: sa.Connection) -> bool:
        # psycopg prepares only a repeated statement, and asyncpg every one, including this probe.
        threshold = getattr(connection.connection.driver_connection, "prepare_threshold", None)
        return threshold is not None or connection.scalar(_IS_PREPARED) is not None

    def open_transactions(
        self, schema: str | None, connection: sa.Connection
    ) -> Sequence[OpenTransaction]:
        return [OpenTransaction(*row) for row in connection.execute(_TRANSACTIONS)]

    def replica_waits(self, connection: sa.Connection) -> Iterable[float]:
        return connection.scalars(_REPLICA_WAITS)


class PostgreSqlChecks(IDatabaseChecks):
    """The checks of a PostgreSQL database's settings and indexes.

    A failed CREATE INDEX CONCURRENTLY leaves an invalid index.
    """

    server = PostgreSqlServerChecks()
    create_aggregate_index = (
        f"CREATE INDEX CONCURRENTLY {{index}} ON {{table}} (aggregate_id) WHERE {EVERY_ROW}"
    )

    def index_problems(self, table_name: str, connection: sa.Connection) -> Iterator[Problem]:
        for index in connection.scalars(_INVALID_INDEXES, {"table": table_name}).all():
            problem = f"index {index} is invalid, so queries do not use it"
            yield warning(problem, f"REINDEX INDEX CONCURRENTLY {index}")

    def vacuum_statement(
        self, table: sa.Table, table_name: str, connection: sa.Connection
    ) -> str | None:
        settings = missing_settings(table, table_name, connection)
        return f"ALTER TABLE {table_name} SET ({', '.join(settings)})" if settings else None

    def read_only_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        if connection.exec_driver_sql("SHOW transaction_read_only").scalar() != "off":
            yield read_only_server("default_transaction_read_only")

    def isolation_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        if (level := connection.get_isolation_level()) != "READ COMMITTED":
            yield warning(
                f"transactions use {level} instead of READ COMMITTED, which can delay each event "
                "by a separate claim",
                'use create_engine(url, isolation_level="READ COMMITTED")',
            )
