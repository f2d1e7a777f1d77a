"""The checks of ``doctor`` on MySQL and MariaDB."""

from collections.abc import Iterable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import (
    IDatabaseChecks,
    IServerChecks,
    OpenTransaction,
    read_only_server,
    slow_isolation_level,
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
        if connection.exec_driver_sql("SELECT @@read_only").scalar() not in (0, "off", "OFF"):
            yield read_only_server("read_only")

    def isolation_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        level = connection.get_isolation_level()
        # REPEATABLE READ is the default, and keeps every guarantee.
        if level not in ("READ COMMITTED", "REPEATABLE READ"):
            yield slow_isolation_level(level)
