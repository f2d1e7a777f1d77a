"""Inserts outbox rows on MySQL and MariaDB.

A single row takes one statement, because the server reports its id. Several rows take three: read
the clock, insert, and read the ids, since MySQL has no INSERT ... RETURNING.

Only a job without a key is claimed on insert. Any other row would need a check for predecessors,
which a snapshot above READ COMMITTED can miss. The servers do not report a level that was set with
SET TRANSACTION, and a locking read would make commits wait for the relay.
"""

import datetime as dt
from collections.abc import Mapping, Sequence
from typing import Any, Self

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from pragmatic_ddd.ports.outbox_message import Reservation
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Inserted, claimable_on_insert
from pragmatic_ddd_sqlalchemy.backends.mysql.errors import number_of
from pragmatic_ddd_sqlalchemy.backends.mysql.limits import limits_of
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, render, schema_of
from pragmatic_ddd_sqlalchemy.rows import batches, utc
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

_UNCONFIRMED_STATE = {"status": "SENT", "sent_at": UNCONFIRMED_AT.replace(tzinfo=None)}
_NULL_NOT_ALLOWED = 1048

# A key of ``Connection.info`` for what earlier inserts saw. An outdated value costs only time.
_DEFAULT_SCHEMA = "pragmatic_ddd.default_schema"

_CLOCK = "SELECT UTC_TIMESTAMP(6) AS clock"

# VALUES has only placeholders, so that the driver can send many rows in one statement.
_INSERT = """
INSERT INTO {outbox} (message_id, aggregate_type, aggregate_id, aggregate_version, event_index,
    event_type, event_version, payload, headers, status, attempts, failures, due_at,
    claim_token, claimed_at, created_at{sent_at})
VALUES (:message_id, :aggregate_type, :aggregate_id, :aggregate_version, :event_index,
    :event_type, :event_version, :payload, :headers, :status, :attempts, :failures, :due_at,
    :claim_token, :claimed_at, :created_at{sent_at_value})
"""

# It cannot return the session's default database, so it fails unless that is the expected one: a
# single row with NULL in a required column is an error in every SQL mode. INSERT ... SELECT could
# have a WHERE clause, but takes a table lock for the auto-increment column on MariaDB.
_INSERT_ONE = """
INSERT INTO {outbox} (message_id, aggregate_type, aggregate_id, aggregate_version, event_index,
    event_type, event_version, payload, headers, status, attempts, failures, due_at,
    claim_token, claimed_at, created_at)
VALUES (
    IF(:default_schema IS NULL OR CAST(DATABASE() AS BINARY) = :default_schema, :message_id, NULL),
    :aggregate_type, :aggregate_id, :aggregate_version, :event_index, :event_type, :event_version,
    :payload, :headers, 'PENDING', 0, 0, UTC_TIMESTAMP(6) + INTERVAL :due_in SECOND,
    :claim_token, IF(:claim_token IS NULL, NULL, UTC_TIMESTAMP(6)), UTC_TIMESTAMP(6))
"""

_INSERTED = """
SELECT o.message_id, o.id, DATABASE() AS default_schema
FROM {texts} STRAIGHT_JOIN {outbox} AS o FORCE INDEX ({message_id}) ON o.message_id = b.value
"""


@attrs.frozen(kw_only=True)
class MySqlInsert:
    """The statements that insert into one outbox table."""

    _table: sa.Table
    _clock: Sql
    _insert: Sql
    _insert_one: Sql
    _insert_unconfirmed: Sql
    _inserted: Sql

    @classmethod
    def for_table(cls, table: sa.Table, names: Mapping[str, str | sa.Table]) -> Self:
        """Build the statements from the dialect's fragments and the table's names."""
        return cls(
            table=table,
            clock=render(_CLOCK, names),
            insert=render(_INSERT, {"sent_at": "", "sent_at_value": "", **names}),
            insert_one=render(_INSERT_ONE, names),
            insert_unconfirmed=render(
                _INSERT, {"sent_at": ", sent_at", "sent_at_value": ", :sent_at", **names}
            ),
            inserted=render(_INSERTED, names),
        )

    def insert(
        self,
        connection: sa.Connection,
        rows: Sequence[dict[str, Any]],
        reservation: Reservation | None,
        backdating: int,
    ) -> dict[str, Inserted]:
        """Insert rows in the given order; see ``IOutboxDialect.insert``."""
        limits_of(connection).check_packet_size(rows)
        claims = _claims(rows, reservation)
        if len(rows) == 1:
            inserted = self._insert_single_row(connection, rows[0], claims[0], backdating)
            if inserted is not None:
                return inserted
        clock = self._read_clock(connection)
        values = [
            row | _initial_state(clock, claim, backdating)
            for row, claim in zip(rows, claims, strict=True)
        ]
        self._insert.execute_many(connection, values)
        return self._read_ids(connection, values)

    def insert_unconfirmed(
        self, connection: sa.Connection, rows: Sequence[dict[str, Any]]
    ) -> dict[str, Inserted]:
        """Insert rows for a connector; see ``IOutboxDialect.insert_unconfirmed``."""
        limits_of(connection).check_packet_size(rows)
        state = _initial_state(self._read_clock(connection), None, 0) | _UNCONFIRMED_STATE
        values = [row | state for row in rows]
        self._insert_unconfirmed.execute_many(connection, values)
        return self._read_ids(connection, values)

    def _insert_single_row(
        self,
        connection: sa.Connection,
        row: dict[str, Any],
        claim: Reservation | None,
        backdating: int,
    ) -> dict[str, Inserted] | None:
        """Insert a row, or return ``None`` if the session's default database is not known."""
        default_schema = None  # it is irrelevant for a table with a schema
        if schema_of(self._table, connection) is None:
            initial_schema = connection.dialect.default_schema_name
            default_schema = connection.info.get(_DEFAULT_SCHEMA, initial_schema)
            if default_schema is None:
                return None
        parameters = {
            "default_schema": default_schema,
            "claim_token": None if claim is None else claim.claim_token,
            "due_in": -backdating if claim is None else claim.grace.total_seconds(),
        }
        try:
            result = self._insert_one.execute(connection, row | parameters)
        except DBAPIError as error:
            if number_of(error) != _NULL_NOT_ALLOWED:
                raise
            return None
        if not result.lastrowid:  # a trigger has dropped the row, or a proxy its id
            return self._read_ids(connection, [row | parameters])
        inserted = Inserted(
            id=result.lastrowid, owned=claim is not None, default_schema=default_schema
        )
        return {row["message_id"]: inserted}

    def _read_clock(self, connection: sa.Connection) -> dt.datetime:
        return _naive_utc(self._clock.execute(connection).scalar_one())

    def _read_ids(
        self, connection: sa.Connection, rows: Sequence[dict[str, Any]]
    ) -> dict[str, Inserted]:
        owned = {row["message_id"]: row["claim_token"] is not None for row in rows}
        inserted = {}
        for batch in batches(list(owned)):
            for row in self._inserted.execute(connection, {"batch": batch}):
                inserted[row.message_id] = Inserted(
                    id=row.id, owned=owned[row.message_id], default_schema=row.default_schema
                )
                connection.info[_DEFAULT_SCHEMA] = row.default_schema
        return inserted


def _claims(
    rows: Sequence[dict[str, Any]], reservation: Reservation | None
) -> list[Reservation | None]:
    """Return the reservation of each row that is claimed on insert."""
    # A claimable row without a version is a job without a key, which nothing precedes.
    return [
        reservation if is_claimable and row["aggregate_version"] is None else None
        for row, is_claimable in zip(rows, claimable_on_insert(rows, reservation), strict=True)
    ]


def _naive_utc(clock: dt.datetime | str) -> dt.datetime:
    return utc(clock).replace(tzinfo=None)


def _initial_state(
    clock: dt.datetime, claim: Reservation | None, backdating: int
) -> dict[str, Any]:
    """Return the status, claim and time columns of a new row."""
    return {
        "status": "PENDING",
        "attempts": 0,
        "failures": 0,
        "claim_token": None if claim is None else claim.claim_token,
        "claimed_at": None if claim is None else clock,
        "due_at": clock - dt.timedelta(seconds=backdating)
        if claim is None
        else clock + claim.grace,
        "created_at": clock,
    }
