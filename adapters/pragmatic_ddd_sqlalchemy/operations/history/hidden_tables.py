"""Finds the tables that an erasure without an application could miss.

For a user whose privileges are granted by table, MySQL and MariaDB list only those tables. They
deny access to any other name, whether or not it exists.
"""

from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.errors import is_missing_table_error, is_permission_error
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.store.archives import find_archive
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow
from pragmatic_ddd_sqlalchemy.tables import outbox_archive_table
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows
from pragmatic_ddd_sqlalchemy.transactions import StoreTransactions


class HiddenTables(NamedTuple):
    """What an erasure must do about the tables that it cannot see.

    Attributes:
        requires_durable: Whether the durable tables are known to exist, so it must search them.
        not_erased: Describes the tables that may exist.
    """

    requires_durable: bool
    not_erased: tuple[str, ...] = ()


def find_hidden_tables(rows: TimerRows, transactions: StoreTransactions) -> HiddenTables:
    """Probe the tables, or raise ``OutboxStoreError`` if the outbox's destination is hidden too."""
    outbox = rows.store.table
    not_erased = []
    if _may_be_hidden(rows.tables.deliveries, transactions):
        destination = transactions.read(DestinationRow(outbox).read)
        if destination is None:
            not_erased.append("the durable tables, if they exist: this user has no grant on them")
        elif destination.group is not None:  # only an application records a group
            return HiddenTables(requires_durable=True)
    if (
        rows.store.archive is None
        and _may_be_hidden(outbox_archive_table(sa.MetaData(), schema=outbox.schema), transactions)
        and transactions.read(lambda connection: find_archive(outbox, connection)) is None
    ):
        not_erased.append("the archive, if one exists: this user has no grant on it")
    return HiddenTables(requires_durable=False, not_erased=tuple(not_erased))


def _may_be_hidden(table: sa.Table, transactions: StoreTransactions) -> bool:
    def probe(connection: sa.Connection) -> None:
        if not has_tables([table], connection):
            connection.execute(sa.select(table.c[0]).where(sa.false())).all()

    try:
        transactions.read(probe)
    except OutboxStoreError as error:
        if is_permission_error(error):
            return True
        if not is_missing_table_error(error, table):
            raise
    return False
