"""PostgreSQL's write-ahead log, with the connector's replication slot and publication."""

import time
from collections.abc import Iterator, Mapping
from typing import Any, Self

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_cdc.heartbeat import HAS_OTHER_SLOT, heartbeat_query
from pragmatic_ddd_cdc.transaction_log import APPLY, LogState, TableName, write
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of

_MIB = 1024 * 1024
_MAX_RETAINED_BYTES = 1024 * _MIB
_RELEASE_SECONDS = 10
_MIN_VERSION = 14  # pgoutput streams the heartbeat's message

_LOCATION = sa.text("""
SELECT current_database(), n.nspname
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE c.oid = to_regclass(concat(quote_ident(:schema) || '.', quote_ident(:table)))
""")
# The insert position also covers commits with synchronous_commit off. to_jsonb reads columns that
# older versions lack.
_STATE = sa.text(f"""
SELECT pg_postmaster_start_time() AS started,
    pg_current_wal_insert_lsn() - '0/0' AS inserted,
    current_setting('wal_level') AS wal_level,
    CAST(current_setting('server_version_num') AS int) / 10000 AS version,
    current_setting('max_slot_wal_keep_size', true) = '-1' AS is_unlimited,
    (SELECT count(*) FROM pg_replication_slots)
        >= CAST(current_setting('max_replication_slots') AS int) AS is_full,
    EXISTS (SELECT FROM pg_publication WHERE pubname = :name) AS has_publication,
    EXISTS (
        SELECT FROM pg_publication JOIN pg_publication_tables AS t USING (pubname)
        WHERE pubname = :name AND pubinsert AND schemaname = :schema AND tablename = :table
            AND to_jsonb(t) ->> 'rowfilter' IS NULL
    ) AS is_published,
    (
        SELECT min(schemaname || '.' || tablename) FROM pg_publication_tables WHERE pubname = :name
        HAVING NOT bool_or(schemaname = :schema AND tablename = :table)
    ) AS other_table,
    {HAS_OTHER_SLOT.format(name=":name")} AS is_shared,
    s.slot_name IS NOT NULL AS has_slot,
    s.slot_name IS NOT NULL AND s.database IS DISTINCT FROM current_database() AS is_foreign,
    s.active, to_jsonb(s) ->> 'wal_status' = 'lost' AS is_lost,
    s.confirmed_flush_lsn - '0/0' AS flushed,
    pg_current_wal_insert_lsn() - s.restart_lsn AS retained
FROM (SELECT) AS one LEFT JOIN pg_replication_slots AS s ON s.slot_name = :name
""")  # noqa: S608  # a constant
# Managed services grant replication through a role, such as rds_replication.
_GRANTS = sa.text("""
SELECT quote_ident(u.rolname) AS quoted, quote_ident(n.nspname) AS quoted_schema,
    has_schema_privilege(u.oid, n.oid, 'USAGE') AS may_use,
    has_any_column_privilege(u.oid, c.oid, 'SELECT') AS may_select,
    u.rolreplication OR u.rolsuper OR EXISTS (
        SELECT FROM pg_roles AS r
        WHERE r.rolname ~ 'replication|superuser' AND r.oid <> u.oid
            AND pg_has_role(u.oid, r.oid, 'MEMBER')
    ) AS may_replicate
FROM pg_roles AS u, pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
WHERE u.rolname = :user AND n.nspname = :schema AND c.relname = :table
""")
# Only a new slot provides a snapshot that ends exactly where its stream begins. With an existing
# one, as after an interrupted snapshot, Debezium misses a commit that is logged but not yet
# visible, such as one that waits for a standby. So drop that slot and fail; Debezium then starts
# again. It sets this isolation level only to import the snapshot of a new slot.
_NEW_SLOT_GUARD = (
    "(SELECT CASE WHEN setting = 'repeatable read' AND source = 'session' THEN true "
    "ELSE CAST(concat('the snapshot will start again with a new slot', "
    "pg_drop_replication_slot('{name}')) AS boolean) END "
    "FROM pg_settings WHERE name = 'transaction_isolation')"
)


@attrs.frozen
class PostgresLog:
    """See ``ITransactionLog``. The slot and the publication have the connector's name."""

    store: SqlAlchemyOutboxStore
    name: str
    database: str
    table: TableName

    @classmethod
    def of(cls, store: SqlAlchemyOutboxStore, name: str) -> Self:
        """Look up the store's table."""
        names = {"schema": schema_of(store.table, store.engine), "table": store.table.name}
        found = store.cdc.read(lambda connection: connection.execute(_LOCATION, names).first())
        if found is None:
            fix = "run your migrations"
            raise CdcError(f"table {store.table.fullname} does not exist: {fix}").with_fix(fix)
        return cls(store, name, found[0], TableName(found[1], store.table.name))

    def properties(self) -> dict[str, str]:
        return {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.dbname": self.database,
            "plugin.name": "pgoutput",
            "slot.name": self.name,
            "publication.name": self.name,
            "publication.autocreate.mode": "disabled",
            "heartbeat.action.query": heartbeat_query(self.name),
            "message.prefix.exclude.list": ".*",
        }

    def guarded(self, condition: str) -> str:
        return f"{condition} AND {_NEW_SLOT_GUARD.format(name=self.name)}"

    def state(self) -> LogState:
        row = self._read()
        return LogState(
            identity=(row.started,),  # after a crash or failover, positions and ids may be reused
            end=int(row.inserted),
            consumed=int(row.flushed or 0),
            is_unread=not row.active,
            problems=tuple(self._server_problems(row)) or tuple(self._object_problems(row)),
            retained_bytes=None if row.retained is None or row.is_foreign else int(row.retained),
            is_shared=row.is_shared,
        )

    def position_of(self, offset: Mapping[str, Any], state: LogState) -> int | None:
        position: int | None = offset.get("lsn_commit")
        return position

    def is_purged(self, position: int) -> bool:
        return False  # Debezium notices a new slot itself

    def advance(self, row_id: int) -> None:
        """Do nothing, because the heartbeat writes to the log."""

    def server_problems(self) -> Iterator[Problem]:
        return self._server_problems(self._read())

    def user_problems(self, user: str) -> Iterator[Problem]:
        names = {"user": user, "schema": self.table.schema, "table": self.table.name}
        row = self.store.cdc.read(lambda connection: connection.execute(_GRANTS, names).first())
        if row is None:  # a placeholder, or a login that is mapped to a role
            return
        granted = {
            f"ALTER ROLE {row.quoted} REPLICATION": row.may_replicate,
            f"GRANT USAGE ON SCHEMA {row.quoted_schema} TO {row.quoted}": row.may_use,
            f"GRANT SELECT ON {self.table.quoted()} TO {row.quoted}": row.may_select,
        }
        if missing := [statement for statement, is_granted in granted.items() if not is_granted]:
            yield Problem(
                f"the connector's user {row.quoted} lacks privileges",
                f"set cdc.database-user, or run {'; '.join(missing)}",
            )

    def warnings(self) -> Iterator[Problem]:
        row = self._read()
        if not row.has_slot or row.is_foreign:
            return
        if (row.retained or 0) > _MAX_RETAINED_BYTES:
            yield warning(
                f"replication slot {self.name} retains {row.retained // _MIB} MiB of WAL",
                "check the connector with `pragmatic-ddd cdc status`, and look for a long "
                "transaction, which also retains WAL",
            )
        if row.is_unlimited:
            yield warning(
                "max_slot_wal_keep_size is unlimited, so a stopped connector can fill the disk",
                "set it to the space you can spare: ALTER SYSTEM SET max_slot_wal_keep_size = "
                "'10GB'; SELECT pg_reload_conf()",
            )

    def other_table(self) -> str | None:
        name: str | None = self._read().other_table
        return name

    def has_objects(self) -> bool:
        row = self._read()
        return bool(row.has_publication or (row.has_slot and not row.is_foreign))

    def reset(self) -> None:
        self._drop_slot()
        row = self._read()
        if not row.is_published:
            drop = [f'DROP PUBLICATION "{self.name}"'] if row.has_publication else []
            create = (
                f'CREATE PUBLICATION "{self.name}" FOR TABLE {self.table.quoted()} '
                "WITH (publish = 'insert', publish_via_partition_root = true)"
            )
            self._run([*drop, create], "the table's owner, with CREATE on the database")

    def remove(self) -> None:
        self._drop_slot()
        if self._read().has_publication:
            self._run([f'DROP PUBLICATION "{self.name}"'], "the publication's owner")

    def _read(self) -> sa.Row[Any]:
        names = {"name": self.name, "schema": self.table.schema, "table": self.table.name}
        return self.store.cdc.read(lambda connection: connection.execute(_STATE, names).one())

    def _server_problems(self, row: sa.Row[Any]) -> Iterator[Problem]:
        if row.version < _MIN_VERSION:
            problem = f"CDC needs PostgreSQL {_MIN_VERSION} or newer, got {row.version}"
            yield Problem(problem, "upgrade the server, or use a relay")
        if row.wal_level != "logical":
            yield Problem(
                f"wal_level must be logical, got {row.wal_level}",
                "run ALTER SYSTEM SET wal_level = logical, and restart PostgreSQL",
            )
        if row.is_foreign:
            yield Problem(
                f"replication slot {self.name} belongs to another database", "set another cdc.name"
            )
        if row.is_full and not row.has_slot:
            yield Problem(
                "all replication slots are in use",
                "increase max_replication_slots, and restart PostgreSQL",
            )

    def _object_problems(self, row: sa.Row[Any]) -> Iterator[Problem]:
        if not row.is_published:
            problem = f"publication {self.name} does not publish the inserts of {self.table}"
            yield Problem(problem, APPLY)
        if row.is_lost:
            problem = f"replication slot {self.name} has exceeded max_slot_wal_keep_size"
            yield Problem(problem, APPLY)

    def _drop_slot(self) -> None:
        deadline = time.monotonic() + _RELEASE_SECONDS
        while (row := self._read()).has_slot and not row.is_foreign:
            if not row.active:
                statement = f"SELECT pg_drop_replication_slot('{self.name}')"
                self._run([statement], "a user with REPLICATION")
            elif time.monotonic() > deadline:
                raise CdcError(
                    f"replication slot {self.name} is in use, perhaps by a connector in another "
                    "Connect cluster: stop its client, and run this command again"
                )
            else:
                time.sleep(0.1)

    def _run(self, statements: list[str], user: str) -> None:
        try:
            write(self.store, *statements)
        except OutboxStoreError as error:
            cause = str(getattr(error.__cause__, "orig", error)).partition("\n")[0]
            raise CdcError(
                f"{cause}; run this as {user}, then repeat the command: {'; '.join(statements)}"
            ) from error
