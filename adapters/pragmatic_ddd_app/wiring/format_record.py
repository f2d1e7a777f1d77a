"""The record that an outbox's data has the current format, which each start looks for.

A new database gets it from the first process that sends, consumes or stores deliveries, before that
process has done so. Without the record, a start looks for data that only an earlier format has.
"""

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import OutboxSchemaError, OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.durable.tables import format_table
from pragmatic_ddd_sqlalchemy.errors import is_unique_violation
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of
from pragmatic_ddd_sqlalchemy.schema import RUN_MIGRATE
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables, if_readable
from pragmatic_ddd_sqlalchemy.store.destination_timer import DestinationTimer
from pragmatic_ddd_sqlalchemy.tables import outbox_destination_table

STORED_FORMAT = 10

_SAMPLED_ROWS = 100
_RESTORE_FIX = (
    'after a restore, follow "Migrate a restored backup again" in the manual. If you restored '
    "nothing, stop the earlier sender, run `{fence_sql}`, and `resend` the events that it has sent"
)


class FormatRecord:
    """Reads and writes the record of one outbox and its group, in the caller's transaction."""

    def __init__(self, wiring: Wiring, group: str) -> None:
        self._outbox = wiring.store.table
        self._deliveries = wiring.timers.tables.deliveries
        self._group = group
        self._table = format_table(wiring.metadata, self._outbox.schema)
        self._is_own = self._table.c.outbox == self._outbox.name

    def is_current(self, connection: sa.Connection) -> bool:
        """Return whether the data is recorded as current, in one statement. It needs the table."""
        is_recorded = sa.exists().where(self._is_own, self._table.c.stored_format == STORED_FORMAT)
        return bool(connection.scalar(sa.select(is_recorded)))

    def exists(self, connection: sa.Connection) -> bool:
        """Like ``is_current``, but the table may be missing."""
        return has_tables([self._table], connection) and self.is_current(connection)

    def needs_migration(self, connection: sa.Connection) -> bool:
        """Return whether there is data of an earlier format. Any of the tables may be missing."""
        if not self._has_earlier_data(connection):
            return False
        # This is read last, because a process writes the record before it sends or receives.
        return not self.exists(connection)

    def restore_problems(self, connection: sa.Connection) -> list[Problem]:
        """Return the problem if the record has survived the restore of a backup of format 9.

        A dump replaces only the tables that it contains, so the positions have survived too.
        """
        if if_readable(self._table, connection) is None or not self.is_current(connection):
            return []
        # The timer is read last, because the migration replaces it before it writes the record.
        timer = DestinationTimer(self._outbox)
        if not timer.is_in_use(connection):
            return []
        schema = schema_of(self._outbox, connection)
        place = f" in the schema {schema}" if schema else ""
        problem = (
            f"a backup from before stored format {STORED_FORMAT} has been restored over the tables "
            f"of the outbox {self._outbox.name}{place}, or a sender of an earlier release has run"
        )
        return [Problem(problem, _RESTORE_FIX.format(fence_sql=timer.fence_sql(connection)))]

    def problems(self, connection: sa.Connection) -> list[Problem]:
        """Return why a process that sends or consumes would not start."""
        if not self.needs_migration(connection):
            return self.restore_problems(connection)
        problem = (
            f"the outbox {self._outbox.fullname} or its subscribers have data from before stored "
            f"format {STORED_FORMAT}, which has not been migrated"
        )
        return [Problem(problem, RUN_MIGRATE)]

    def certain_problems(self, connection: sa.Connection) -> list[Problem]:
        """Like ``problems``, for a user from whom MySQL may hide the record."""
        can_read_record = if_readable(self._table, connection) is not None
        if can_read_record or DestinationTimer(self._outbox).is_in_use(connection):
            return self.problems(connection)
        return []

    def write(self, connection: sa.Connection) -> None:
        """Record the current format. A concurrent call can raise ``IntegrityError``."""
        if not connection.scalar(sa.select(sa.exists().where(self._is_own))):
            values = {"outbox": self._outbox.name, "stored_format": STORED_FORMAT}
            connection.execute(sa.insert(self._table).values(values))

    def _has_earlier_data(self, connection: sa.Connection) -> bool:
        """Look for the work of senders and consumers that have recorded no destination."""

        def has_row(table: sa.Table, *conditions: sa.ColumnElement[bool]) -> bool:
            if if_readable(table, connection) is None:
                return False
            return bool(connection.scalar(sa.select(sa.exists().where(*conditions))))

        timer = DestinationTimer(self._outbox)
        if has_row(timer.table, timer.is_row):  # also after an interrupted migration
            return True
        outbox = self._outbox
        deliveries = self._deliveries
        destinations = outbox_destination_table(outbox.metadata, outbox.schema)
        # The tester, and a writer under change data capture, store SENT rows without a receipt.
        # Rows of an earlier format would be the oldest, so there is no need to read them all.
        oldest_sent = (
            sa.select(outbox.c.receipt)
            .where(outbox.c.sent_at.is_not(None), outbox.c.status == OutboxStatus.SENT.value)
            .order_by(outbox.c.sent_at)
            .limit(_SAMPLED_ROWS)
            .subquery()
        )
        has_destination = has_row(destinations, destinations.c.outbox == outbox.name)
        if not has_destination and has_row(outbox, oldest_sent.c.receipt.is_not(None)):
            return True
        if has_row(destinations, destinations.c.consumer_group == self._group):
            return False
        return has_row(deliveries, deliveries.c.consumer_group == self._group)


def check_migrated(wiring: Wiring, group: str) -> None:
    """Raise ``OutboxSchemaError`` if the data needs the migration, and record a new database.

    A process calls it before it sends or consumes, once its tables are validated.
    """
    record = FormatRecord(wiring, group)
    transactions = wiring.store.internals.transactions
    timer = DestinationTimer(wiring.store.table)
    if transactions.read_latest(record.is_current) and not transactions.read(timer.is_in_use):
        return
    if problems := transactions.read(record.problems):
        raise OutboxSchemaError([str(problem) for problem in problems])
    try:
        transactions.write(record.write)
    except OutboxStoreError as error:
        if not is_unique_violation(error.__cause__):  # otherwise, another process has written it
            raise
