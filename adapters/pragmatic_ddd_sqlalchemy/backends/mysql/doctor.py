"""The checks of ``doctor`` on MySQL and MariaDB."""

from collections.abc import Iterable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Note, Problem, deploy_blocker, warning
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import (
    IDatabaseChecks,
    IServerChecks,
    OpenTransaction,
    read_only_server,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.process_list import query_sessions

# trx_started is in the server's time zone, whatever the session's is. MySQL reports a missing
# privilege only if it reads innodb_trx, so that table comes first.
_TRANSACTIONS = sa.text("""
SELECT p.id, p.user,
    TIMESTAMPDIFF(SECOND, t.trx_started, CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', 'SYSTEM'))
FROM information_schema.innodb_trx AS t
STRAIGHT_JOIN information_schema.processlist AS p ON p.id = t.trx_mysql_thread_id
WHERE p.db IN (DATABASE(), :schema) AND p.id <> CONNECTION_ID()
ORDER BY t.trx_started
""")
_REPLICA_WAITS = sa.text("""
SELECT time FROM information_schema.processlist
WHERE INSTR(state, 'Waiting for semi-sync ACK') = 1 AND command IN ('Query', 'Execute')
""")
# Unlike SELECT, this omits the variables that a server lacks.
_SETTINGS = sa.text("""
SHOW VARIABLES WHERE Variable_name IN ('read_only', 'innodb_read_only', 'sql_safe_updates',
    'log_bin', 'sql_log_bin', 'binlog_format', 'wsrep_on', 'wsrep_sync_wait')
""")
_SYNC_READS_AND_WRITES = 7  # the bits of wsrep_sync_wait for SELECT, UPDATE, DELETE and INSERT


class MySqlServerChecks(IServerChecks):
    """The checks of users and sessions on a MySQL or MariaDB server."""

    monitoring_privilege = "PROCESS ON *.*"
    end_session = "KILL {}"
    replica_status = "SHOW STATUS LIKE 'Rpl_semi_sync%'"
    missing_table_codes = (1146,)

    def current_user(self, connection: sa.Connection) -> str:
        user = connection.exec_driver_sql("SELECT CURRENT_USER").scalar_one()
        return "'{}'@'{}'".format(*str(user).rsplit("@", 1))  # a user's name includes its host

    def open_transactions(
        self, schema: str | None, connection: sa.Connection
    ) -> Sequence[OpenTransaction]:
        rows = query_sessions(connection, _TRANSACTIONS, {"schema": schema})
        return [OpenTransaction(*row) for row in rows]

    def replica_waits(self, connection: sa.Connection) -> Iterable[float]:
        return query_sessions(connection, _REPLICA_WAITS).scalars()


class MySqlChecks(IDatabaseChecks):
    """The checks of a MySQL or MariaDB database's settings."""

    server = MySqlServerChecks()
    create_aggregate_index = (
        "CREATE INDEX {index} ON {table} (aggregate_id) ALGORITHM=INPLACE LOCK=NONE"
    )

    def read_only_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        settings = _settings(connection)
        # An Aurora reader has only innodb_read_only. MariaDB 12 has more values than ON and OFF.
        names = ("read_only", "innodb_read_only")
        if name := next((name for name in names if settings.get(name, "OFF") != "OFF"), None):
            yield read_only_server(name)

    def isolation_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        level = connection.get_isolation_level()
        # REPEATABLE READ is the default, and keeps every guarantee.
        if level not in ("READ COMMITTED", "REPEATABLE READ"):
            yield warning(
                f"transactions use {level} instead of READ COMMITTED, so their plain reads either "
                "take locks or see uncommitted changes",
                'use create_engine(url, isolation_level="READ COMMITTED")',
            )

    def setting_problems(
        self, connection: sa.Connection, *, has_own_pool: bool
    ) -> Iterator[Problem]:
        # These are not errors, because the relay may have another account or other settings.
        settings = _settings(connection)
        if settings.get("sql_safe_updates") == "ON" and not has_own_pool:
            yield deploy_blocker(
                "sql_safe_updates is on, so the server rejects the statements that send events "
                "and run subscribers",
                "pass separate_pool=True to the store, which turns it off for its own connections",
            )
        is_logged = settings.get("log_bin") == settings.get("sql_log_bin") == "ON"
        if is_logged and settings.get("binlog_format") == "STATEMENT":
            yield deploy_blocker(
                "binlog_format is STATEMENT, so the server rejects the library's writes, which "
                "use READ COMMITTED",
                "ask the server's administrator to set binlog_format to ROW or MIXED",
            )
        waits = int(settings.get("wsrep_sync_wait", 0)) & _SYNC_READS_AND_WRITES
        if settings.get("wsrep_on") == "ON" and waits != _SYNC_READS_AND_WRITES:
            yield Note(
                "this Galera node does not wait for the other nodes' writes (wsrep_sync_wait), so "
                "if two nodes take writes, jobs can be reordered and a cancelled job can run",
                "send all connections to one node at a time, or pass "
                'connect_args={"init_command": "SET wsrep_sync_wait = 7"} to create_engine',
            )


def _settings(connection: sa.Connection) -> dict[str, str]:
    return {name: str(value).upper() for name, value in connection.execute(_SETTINGS)}
