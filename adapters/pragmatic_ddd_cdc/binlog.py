"""The binary log of MariaDB and MySQL."""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any, Self

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_cdc.stalls import KEEP_ALIVE
from pragmatic_ddd_cdc.transaction_log import LogState, TableName, execute, write
from pragmatic_ddd_cdc.transforms import regex_literal
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import server_code
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of

_DENIED = 1227
_DAY_SECONDS = 86_400
_REQUIRED = {
    "log_bin": "ON",
    "sql_log_bin": "ON",
    "binlog_format": "ROW",
    "binlog_row_image": "FULL",
    "log_bin_compress": "OFF",  # MariaDB only
}
_LEGACY_POSITIONS = "binlog_legacy_event_pos"  # MariaDB 11.4 and newer
_NAMES = (*_REQUIRED, "server_id", "sync_binlog", "binlog_expire_logs_seconds", _LEGACY_POSITIONS)
# A session keeps the values that it started with, so the writers may use either.
_SCOPES = ("SESSION", "GLOBAL")


@attrs.frozen
class Binlog:
    """See ``ITransactionLog``. A position combines the file's number and the offset in it."""

    store: SqlAlchemyOutboxStore
    name: str
    table: TableName
    is_mariadb: bool
    status_statement: str

    @classmethod
    def of(cls, store: SqlAlchemyOutboxStore, name: str) -> Self:
        """Look up the store's database, and the kind of server."""
        query = "SELECT DATABASE(), VERSION()"
        database, version = store.cdc.read(lambda connection: execute(connection, query).one())
        table = TableName(schema_of(store.table, store.engine) or database, store.table.name)
        is_mariadb = "mariadb" in version.lower()
        is_renamed = not is_mariadb and tuple(map(int, version.split(".")[:2])) >= (8, 2)
        statement = "SHOW BINARY LOG STATUS" if is_renamed else "SHOW MASTER STATUS"
        return cls(store, name, table, is_mariadb, statement)

    def properties(self) -> dict[str, str]:
        kind = "mariadb.MariaDb" if self.is_mariadb else "mysql.MySql"
        probe = f"SELECT * FROM {self.table.quoted('`')} LIMIT 0"  # noqa: S608  # quoted
        return {
            "connector.class": f"io.debezium.connector.{kind}Connector",
            "database.include.list": regex_literal(self.table.schema),
            # Must differ from the ids of the server and its other replicas.
            "database.server.id": str(2**30 + zlib.crc32(self.name.encode()) % 2**30),
            # Without SELECT, the server hides the table, and the snapshot would succeed without it.
            # Debezium splits this value at single semicolons.
            "database.initial.statements": probe.replace(";", ";;"),
            KEEP_ALIVE: "false",
            "include.schema.changes": "false",
            "schema.history.internal.store.only.captured.tables.ddl": "true",
            "schema.history.internal.store.only.captured.databases.ddl": "true",
        }

    def guarded(self, condition: str) -> str:
        return condition  # the snapshot's read lock waits for commits

    def state(self) -> LogState:
        variables, status = self.store.cdc.read(
            lambda connection: (_variables(connection), self._status(connection))
        )
        problems = [*_setting_problems(variables)]
        if status is None:
            return LogState(identity=(), end=0, problems=tuple(problems))
        file, position, included, excluded, *_ = status
        schema = self.table.schema
        if schema not in included.split(",") if included else schema in excluded.split(","):
            problem = f"the binary log leaves out database {schema}"
            problems.append(Problem(problem, "change binlog_do_db or binlog_ignore_db"))
        identity = int(variables[0]["server_id"]), file.rpartition(".")[0]
        return LogState(identity=identity, end=_position(file, position), problems=tuple(problems))

    def position_of(self, offset: Mapping[str, Any], state: LogState) -> int | None:
        file = offset.get("file", "")
        # The offset that ends a snapshot has no server id.
        server_id = offset.get("server_id") or next(iter(state.identity), None)
        if (server_id, file.rpartition(".")[0]) != state.identity:
            return None
        # Within a transaction, pos is the position at which it began.
        return _position(file, offset["pos"])

    def is_purged(self, position: int) -> bool:
        files = self.store.cdc.read(
            lambda connection: execute(connection, "SHOW BINARY LOGS").scalars().all()
        )
        return position < _position(files[0], 0)

    def advance(self, row_id: int) -> None:
        """Touch a waiting row: Debezium sends heartbeats only when it reads a log event."""
        statement = (
            f"UPDATE {self.table.quoted('`')} SET due_at = due_at - INTERVAL 1 MICROSECOND "  # noqa: S608  # quoted
            f"WHERE id = {row_id:d}"
        )
        write(self.store, statement)

    def server_problems(self) -> Iterator[Problem]:
        return iter(self.state().problems)

    def user_problems(self, user: str) -> Iterator[Problem]:
        return iter(())  # the application's user cannot read the grants of another

    def warnings(self) -> Iterator[Problem]:
        variables = self.store.cdc.read(_variables)[0]
        if (interval := variables["sync_binlog"]) != "1":
            yield warning(
                f"sync_binlog is {interval}, so a power failure can remove committed events from "
                "the binary log, and the connector would skip them",
                "set sync_binlog to 1; otherwise, after a crash of the server's host, run "
                "`pragmatic-ddd cdc apply --reset` before a relay role starts",
            )
        if variables.get(_LEGACY_POSITIONS, "ON") != "ON":
            yield warning(
                f"{_LEGACY_POSITIONS} is OFF, so a restarted task may not find its position",
                f"set {_LEGACY_POSITIONS} to ON",
            )
        seconds = int(variables.get("binlog_expire_logs_seconds", 0))
        if 0 < seconds < _DAY_SECONDS:
            yield warning(
                f"the binary log expires after {seconds} s; after a longer outage, the connector "
                "needs a new snapshot, which locks the server briefly",
                f"set binlog_expire_logs_seconds to at least {_DAY_SECONDS}",
            )

    def other_table(self) -> str | None:
        return None

    def has_objects(self) -> bool:
        return False

    def reset(self) -> None:
        """Do nothing, because the server keeps no state for a replica."""

    def remove(self) -> None:
        """Do nothing, because the server keeps no state for a replica."""

    def _status(self, connection: sa.Connection) -> tuple[Any, ...] | None:
        try:
            return next(map(tuple, execute(connection, self.status_statement).all()), None)
        except DBAPIError as error:
            if server_code(error) != _DENIED:
                raise
            account = execute(connection, "SELECT CURRENT_USER()").scalar_one()
            user, _, host = account.rpartition("@")
            problem = "the application's user may not read the binary log's position"
            fix = f"GRANT REPLICATION CLIENT ON *.* TO '{user}'@'{host}'"
            raise CdcError(f"{problem}: {fix}").with_fix(fix) from error


def _variables(connection: sa.Connection) -> list[dict[str, str]]:
    queries = (f"SHOW {scope} VARIABLES WHERE Variable_name IN {_NAMES}" for scope in _SCOPES)
    return [{row[0]: row[1] for row in execute(connection, query)} for query in queries]


def _setting_problems(variables: list[dict[str, str]]) -> Iterator[Problem]:
    for name, expected in _REQUIRED.items():
        if others := {scope.get(name, expected) for scope in variables} - {expected}:
            yield Problem(
                f"{name} must be {expected}, got {min(others)}",
                f"set {name} in the server's configuration and restart it; if a connector was "
                "running, run `pragmatic-ddd cdc apply --reset` before a relay role starts",
            )


def _position(file: str, offset: int) -> int:
    return (int(file.rpartition(".")[2]) << 64) + offset
