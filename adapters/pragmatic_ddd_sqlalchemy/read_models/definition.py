"""A read model, as the code of one process declares it."""

import shlex
from collections.abc import Callable, Collection, Mapping, Sequence

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.primitives.sql import schema_of


@attrs.frozen(kw_only=True)
class ReadModel:
    """What is needed to load a read model.

    Attributes:
        group: The consumer group.
        name: The subscriber's name.
        topics: The topic of each event name and alias that it handles; empty without a broker.
        tables: The tables that its handlers write.
        outbox: The outbox table.
        archive: Its archive.
        durable: The tables of subscribers.
        states: The table of read models.
        check_declaration: Repeats the application's checks with a connection, which can resolve
            an omitted schema. It raises ``SubscriptionError``.
        known_subscribers: The application's subscribers and sagas, and those served elsewhere.
        outbox_subscribers: The group's subscribers other than sagas, whose timers also create
            deliveries.
        known_events: All event names and aliases of the application.
        served_elsewhere: The names in ``durable.served-elsewhere``.
        shared_tables: Describes each table that also holds a mapped class that is not listed.
    """

    group: str
    name: str
    topics: Mapping[str, str]
    tables: Sequence[sa.Table]
    outbox: sa.Table
    archive: sa.Table
    durable: DurableTables
    states: sa.Table
    check_declaration: Callable[[sa.Connection], None]
    known_subscribers: Collection[str]
    outbox_subscribers: Collection[str]
    known_events: Collection[str]
    served_elsewhere: Collection[str]
    shared_tables: Sequence[str]

    @property
    def event_types(self) -> list[str]:
        """The event names and aliases that it handles."""
        return sorted(self.topics)

    @property
    def rebuild_command(self) -> str:
        """The command that rebuilds it."""
        return f"pragmatic-ddd subscribers rebuild {shlex.quote(self.name)}"

    def owns(self, table: sa.Table) -> sa.ColumnElement[bool]:
        """Return the condition for its rows in one of the library's tables."""
        return (table.c.consumer_group == self.group) & (table.c.subscriber == self.name)

    def missing_columns(self, connection: sa.Connection) -> list[str]:
        """Describe those of its tables and columns that the database does not have."""
        inspector = sa.inspect(connection)
        missing = []
        for table in self.tables:
            try:
                columns = inspector.get_columns(table.name, schema_of(table, connection))
            except sa.exc.NoSuchTableError:
                missing.append(f"table {table.fullname}")
                continue
            names = {column["name"].lower() for column in columns}
            missing += [
                f"column {table.fullname}.{column.name}"
                for column in table.c
                if column.name.lower() not in names and not column.system
            ]
        return missing

    def history_lacks(self, message_id: sa.ColumnElement[str]) -> sa.ColumnElement[bool]:
        """Return the condition for an event that is neither in the outbox nor in the archive."""
        tables = self.outbox, self.archive
        return sa.and_(*(~sa.exists().where(table.c.message_id == message_id) for table in tables))
