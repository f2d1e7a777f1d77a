"""Direct access to a temporary database: its rows, its sessions and their lock waits."""

import contextlib
import datetime as dt
import re
from collections.abc import Hashable, Iterable
from pathlib import Path

import sqlalchemy as sa
from pymysql.constants.SERVER_STATUS import SERVER_STATUS_IN_TRANS

from tests.support.databases import age_rows, own_database

Rows = dict[str, list[sa.Row]]

# Neither commits nor the detection of a deadlock need to wait.
_POSTGRESQL_OPTIONS = {"options": "-c synchronous_commit=off -c deadlock_timeout=50ms"}
_TIME = {"postgresql": "SELECT clock_timestamp()", "mariadb": "SELECT UTC_TIMESTAMP(6)"}
_OTHER_SESSIONS = {
    "postgresql": "SELECT pid FROM pg_stat_activity "
    "WHERE datname = current_database() AND pid <> pg_backend_pid()",
    "mariadb": "SELECT id FROM information_schema.processlist "
    "WHERE db = DATABASE() AND id <> CONNECTION_ID()",
}
_TERMINATE = {"postgresql": "SELECT pg_terminate_backend({})", "mariadb": "KILL {}"}
_WAITING_SESSION = re.compile(r"^LOCK WAIT .*\n(?:MariaDB|MySQL) thread id (\d+),", re.MULTILINE)
_DUE_COLUMNS = ("due_at", "fire_at", "claim_at")


class Database:
    """Its own statements are not steps of any operation.

    Attributes:
        name: ``postgresql`` or ``mariadb``.
        table_names: The tables of ``create_tables``.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.table_names: list[str] = []
        self._tables: dict[str, sa.Table] = {}
        self._selects: dict[str, sa.Select] = {}
        self._stack = contextlib.ExitStack()
        self._url = self._stack.enter_context(own_database(name, Path()))
        self._engine = self.create_engine(isolation_level="AUTOCOMMIT", pool_reset_on_return=None)

    def create_engine(self, **options: object) -> sa.Engine:
        connect_args = _POSTGRESQL_OPTIONS if self.name == "postgresql" else {}
        engine = sa.create_engine(self._url, connect_args=connect_args, **options)
        self._stack.callback(engine.dispose)
        return engine

    def create_tables(self, metadata: sa.MetaData) -> None:
        metadata.create_all(self._engine)
        self._tables = dict(metadata.tables)
        self.table_names = list(self._tables)
        self._selects = {
            name: sa.select(table).order_by(*table.primary_key)
            for name, table in self._tables.items()
        }

    def close(self) -> None:
        """Drop the database."""
        self._stack.close()

    def terminate_sessions(self) -> None:
        """End the statements and transactions of a stuck schedule."""
        self._engine.dispose()
        with self._engine.connect() as connection:
            for session in connection.exec_driver_sql(_OTHER_SESSIONS[self.name]).scalars().all():
                with contextlib.suppress(sa.exc.DBAPIError):  # it has just ended
                    connection.exec_driver_sql(_TERMINATE[self.name].format(session))

    def is_blocked(self, session: int | None) -> bool:
        """Return whether a session waits for a lock."""
        if session is None:
            return False
        with self._engine.connect() as connection:
            if self.name == "postgresql":
                return bool(connection.scalar(sa.select(sa.func.pg_blocking_pids(session))))
            # Not information_schema.innodb_trx, which is refreshed only after 0.1 s without a read.
            status = connection.exec_driver_sql("SHOW ENGINE INNODB STATUS").one().Status
        # The report of the latest deadlock comes before this list, and names waiting sessions too.
        transactions = status.partition("LIST OF TRANSACTIONS FOR EACH SESSION")[2]
        return str(session) in _WAITING_SESSION.findall(transactions)

    def read(self, names: Iterable[str]) -> Rows:
        with self._engine.connect() as connection:
            return {name: connection.execute(self._selects[name]).all() for name in names}

    def restore(self, rows: Rows) -> None:
        """Replace the contents of these tables."""
        with self._engine.connect() as connection:
            for name, table_rows in rows.items():
                connection.exec_driver_sql(f"DELETE FROM {name}")
                if table_rows:
                    values = [row._asdict() for row in table_rows]
                    connection.execute(self._tables[name].insert(), values)

    def truncate(self) -> None:
        """Empty all tables, and start their ids at 1."""
        restart = " RESTART IDENTITY" if self.name == "postgresql" else ""
        with self._engine.connect() as connection:
            for name in self._tables:
                connection.exec_driver_sql(f"TRUNCATE {name}{restart}")

    def age(self, name: str, column: str, duration: dt.timedelta) -> None:
        with self._engine.connect() as connection:
            age_rows(connection, self._tables[name], [column], duration)

    def fingerprint(self, rows: Rows) -> Hashable:
        """Return the rows without their ids, tokens and exact times, which differ in each run."""
        with self._engine.connect() as connection:
            now = _naive(connection.exec_driver_sql(_TIME[self.name]).scalar_one())

        def essence(column: str, value: object) -> object:
            if isinstance(value, dt.datetime):
                # An early year is a place in the line of a fair subscriber.
                return column in _DUE_COLUMNS and (_naive(value) <= now, value.year)
            return bool(value) if column in ("id", "claim_token") else value

        return tuple(
            (name, *map(essence, row._fields, row, strict=True))
            for name in sorted(rows)
            for row in rows[name]
        )


def session_id(connection: sa.Connection) -> int:
    driver = connection.connection.driver_connection
    is_postgresql = connection.dialect.name == "postgresql"
    return driver.info.backend_pid if is_postgresql else driver.thread_id()


def is_in_transaction(connection: sa.Connection) -> bool:
    """Return whether the locks of the next statement outlast it."""
    driver = connection.connection.driver_connection
    if connection.dialect.name == "postgresql":
        return not driver.autocommit or driver.info.transaction_status.name != "IDLE"
    return not driver.get_autocommit() or bool(driver.server_status & SERVER_STATUS_IN_TRANS)


def _naive(time: dt.datetime) -> dt.datetime:
    return time if time.tzinfo is None else time.astimezone(dt.UTC).replace(tzinfo=None)
