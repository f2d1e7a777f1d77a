"""Everything that differs between databases, by subject."""

from collections.abc import Callable

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import ICatalog
from pragmatic_ddd_sqlalchemy.backends.interfaces.cdc import CdcSql
from pragmatic_ddd_sqlalchemy.backends.interfaces.connections import IConnections
from pragmatic_ddd_sqlalchemy.backends.interfaces.deliveries import IDeliverySql
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import IDatabaseChecks
from pragmatic_ddd_sqlalchemy.backends.interfaces.inboxes import InboxStatements
from pragmatic_ddd_sqlalchemy.backends.interfaces.notifications import INotifications
from pragmatic_ddd_sqlalchemy.backends.interfaces.operations import IOperationsSql
from pragmatic_ddd_sqlalchemy.backends.interfaces.outbox import IOutboxDialect
from pragmatic_ddd_sqlalchemy.backends.interfaces.read_models import IReadModelSql
from pragmatic_ddd_sqlalchemy.backends.interfaces.rollbacks import IRollbackRules
from pragmatic_ddd_sqlalchemy.backends.interfaces.server import IServer
from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    NO_SHORTCUTS,
    Shortcuts,
)
from pragmatic_ddd_sqlalchemy.backends.interfaces.syntax import ISyntax
from pragmatic_ddd_sqlalchemy.backends.interfaces.timers import TimerSql
from pragmatic_ddd_sqlalchemy.backends.interfaces.transactions import ITransactionRules
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_columns import IUserColumns
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IUserTables


@attrs.frozen(kw_only=True, eq=False)
class Backend:
    """One database's implementation of each interface. It has no state, so engines share it.

    Attributes:
        name: The name of its main SQLAlchemy dialect.
        syntax: The pieces from which shared statements are built.
        outbox: Returns the statements for an outbox table, given the seconds to backdate rows by.
        cdc: Returns those for change data capture. ``None`` if no connector reads this database.
        connections: The limits, settings and idle timeouts of connections.
        server: Finds and ends sessions. ``None`` if the database runs inside the process.
        transactions: How it locks, commits and isolates transactions.
        rollbacks: How to notice that it has rolled back a transaction.
        doctor: The checks of its settings, users and sessions.
        operations: The parts of an operator's queries.
        read_models: Identifies and empties the tables of a read model.
        timers: What differs in setting and polling timers.
        user_columns: How it treats the application's own columns.
        user_tables: What it does to the application's own tables when a row is deleted.
        inboxes: The statements for the inboxes and the event places.
        catalog: Validates and finds tables.
        deliveries: Its part of the general path for deliveries.
        shortcuts: Optional ways around that path.
        notifications: Wakes other processes. ``None`` if they can only poll.
    """

    name: str
    syntax: ISyntax
    outbox: Callable[[sa.Table, sa.Dialect, int], IOutboxDialect]
    cdc: Callable[[sa.Table, sa.Dialect], CdcSql] | None
    connections: IConnections
    server: IServer | None
    transactions: ITransactionRules
    rollbacks: IRollbackRules
    doctor: IDatabaseChecks
    operations: IOperationsSql
    read_models: IReadModelSql
    timers: TimerSql
    user_columns: IUserColumns
    user_tables: IUserTables
    inboxes: InboxStatements
    catalog: ICatalog
    deliveries: IDeliverySql
    shortcuts: Shortcuts = NO_SHORTCUTS
    notifications: INotifications | None = None
