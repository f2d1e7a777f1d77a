"""Insertion of outbox messages in the caller's transaction.

Messages are validated before any statement is sent.
"""

import datetime as dt
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from pragmatic_ddd.application.outbox.config import LARGE_COMMIT_SIZE
from pragmatic_ddd.errors import OutboxSchemaError, UnitOfWorkError
from pragmatic_ddd.ports.outbox_message import (
    ClaimedMessage,
    OutboxMessage,
    OutboxMode,
    Reservation,
    StoredMessage,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import Inserted, IOutboxDialect
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.connections.limits import check_character_set
from pragmatic_ddd_sqlalchemy.connections.rollbacks import check_not_rolled_back
from pragmatic_ddd_sqlalchemy.errors import translate_error
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.rows import check_within_horizon, checked_token, row_of
from pragmatic_ddd_sqlalchemy.store.cdc import check_record_size, insert_for_connector


@attrs.frozen(eq=False)
class TableLocation:
    """Checks that a writer inserts into the same table that the store reads.

    One ``Table`` can resolve to a different table on each connection: through
    ``schema_translate_map``, which SQLAlchemy knows, or through ``search_path`` and ``USE``, which
    only the server knows.

    Attributes:
        engine: The store's engine.
        table: The store's table.
    """

    engine: sa.Engine
    table: sa.Table
    _verified: set[tuple[str | None, str | None]] = attrs.field(factory=set, init=False)

    def check_translation(self, connection: sa.Connection) -> None:
        """Check a writer's ``schema_translate_map``, before the INSERT.

        Raises:
            UnitOfWorkError: The connection would write to another table.
        """
        if schema_of(self.table, connection) != schema_of(self.table, self.engine):
            self._verify(connection, None)

    def check_default_schema(self, connection: sa.Connection, default_schema: str | None) -> None:
        """Check the default schema that the server reported with the INSERT.

        Raises:
            UnitOfWorkError: The connection wrote to another table; roll back.
        """
        if default_schema is None or schema_of(self.table, connection) is not None:
            return
        # An engine that has not connected yet has no default_schema_name.
        initial = getattr(self.engine.dialect, "default_schema_name", None)
        if default_schema != (schema_of(self.table, self.engine) or initial):
            self._verify(connection, default_schema)

    def _verify(self, connection: sa.Connection, default_schema: str | None) -> None:
        context = schema_of(self.table, connection), default_schema
        if context in self._verified:
            return
        written, read = self.resolve(connection), self.resolve_for_store()
        if written != read:
            name = self.table.name
            source = f"reads {read}.{name}" if read else f"finds no table {name}"
            raise UnitOfWorkError(
                f"this connection writes events to {written or '<default schema>'}.{name}, but "
                f"the outbox store {source}, so they would never be sent. Give the store's engine "
                "the same schema_translate_map or default schema as the writer, or share one "
                "outbox by naming its schema: outbox_table(metadata, schema=...)"
            )
        self._verified.add(context)

    def resolve_for_store(self) -> str | None:
        """Return the schema in which a new connection of the store finds the table."""
        if (schema := schema_of(self.table, self.engine)) is not None:
            return schema
        # Use a separate pool: the writer may hold the engine's last connection, and pooled
        # connections keep the default schema that their last user set.
        pool = self.engine.pool.recreate()
        try:
            with sa.Connection(self.engine, pool.connect()) as connection:
                return self.resolve(connection)
        except self.engine.dialect.loaded_dbapi.Error as error:
            raise sa.exc.OperationalError(None, None, error) from error
        finally:
            pool.dispose()

    def resolve(self, connection: sa.Connection) -> str | None:
        """Return the schema in which this connection finds the table."""
        schema = schema_of(self.table, connection)
        if schema is not None:
            return schema
        return backend_of(connection.dialect).catalog.schema_in_use(connection, self.table.name)


@attrs.frozen
class Inserter:
    """Inserts messages into one outbox table. A grace period must not exceed the horizon."""

    table: sa.Table
    horizon: dt.timedelta
    dialect: IOutboxDialect
    location: TableLocation
    largest_record_bytes: int
    backdating: int = 0  # in seconds, for the messages of a small commit
    job_names: Collection[str] = ()
    _stored_counts: WeakKeyDictionary[sa.RootTransaction, int] = attrs.field(
        factory=WeakKeyDictionary, init=False, eq=False
    )

    def store(
        self,
        connection: sa.Connection,
        messages: Sequence[OutboxMessage],
        reservation: Reservation | None,
        mode: OutboxMode = OutboxMode.RELAY,
    ) -> list[StoredMessage]:
        """Validate the messages and insert them in the connection's open transaction."""
        if reservation is not None:
            check_within_horizon(reservation.grace, self.horizon, "grace")
            checked_token(reservation.claim_token)
        rows = [row_of(message) for message in messages]
        if mode is not OutboxMode.RELAY:
            reservation = None
            for row in rows:
                check_record_size(row, self.largest_record_bytes)
        started = time.monotonic()
        try:  # like ``translated``, but without the cost of a generator on every commit
            check_not_rolled_back(connection)
            check_character_set(connection)
            self.location.check_translation(connection)
            if mode is OutboxMode.CDC:
                inserted = insert_for_connector(self.dialect, connection, rows, self.job_names)
            else:
                backdating = self._backdating_of(connection, len(messages))
                inserted = self.dialect.insert(connection, rows, reservation, backdating)
            if first := next(iter(inserted.values()), None):
                self.location.check_default_schema(connection, first.default_schema)
        except SQLAlchemyError as error:
            raise translate_error(error, connection, self.table) from error
        try:
            return [
                _stored(message, inserted[message.message_id], reservation, started)
                for message in messages
            ]
        except KeyError as error:
            raise _dropped(self.table, rows, inserted) from error

    def _backdating_of(self, connection: sa.Connection, count: int) -> int:
        """Count the whole transaction, because a recorder on a connection inserts row by row."""
        if self.backdating and (transaction := connection.get_transaction()) is not None:
            count += self._stored_counts.get(transaction, 0)
            self._stored_counts[transaction] = count
        return self.backdating if count < LARGE_COMMIT_SIZE else 0


def _dropped(
    table: sa.Table, rows: Sequence[dict[str, Any]], inserted: Mapping[str, Inserted]
) -> OutboxSchemaError:
    """Return the error for inserted rows that the database did not store."""
    dropped = [row["message_id"] for row in rows if row["message_id"] not in inserted]
    problem = (
        f"the database silently dropped {len(dropped)} of {len(rows)} messages, starting with "
        f"{dropped[0]!r}: {table.fullname} must have no trigger or rule that discards rows"
    )
    return OutboxSchemaError([problem])


def _stored(
    message: OutboxMessage, inserted: Inserted, reservation: Reservation | None, started: float
) -> StoredMessage:
    claim = None
    if reservation is not None and inserted.owned:
        claim = ClaimedMessage(
            id=inserted.id,
            message=message,
            claim_token=reservation.claim_token,
            deadline=started + reservation.grace.total_seconds(),
            stored_at=started,
        )
    return StoredMessage(id=inserted.id, message=message, claim=claim, stored_at=started)
