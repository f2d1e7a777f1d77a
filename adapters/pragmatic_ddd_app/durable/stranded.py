"""Warns at the start of what a new group name or ``durable=False`` has left behind."""

import logging

import sqlalchemy as sa

from pragmatic_ddd.application.durable.monitor import UNSERVED_AFTER
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd_app.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring import Wiring
from pragmatic_ddd_sqlalchemy.dialects.sql import schema_of
from pragmatic_ddd_sqlalchemy.dialects.table_sql import database_time
from pragmatic_ddd_sqlalchemy.durable.tables import durable_tables
from pragmatic_ddd_sqlalchemy.durable.timers import TimerRows
from pragmatic_ddd_sqlalchemy.operations.timer_checks import abandoned_timers
from pragmatic_ddd_sqlalchemy.rows import utc

_logger = logging.getLogger(__name__)


def warn_of_stranded_timers(wiring: Wiring) -> None:
    """Call it for a relay without ``durable=True``."""
    timers = TimerRows(durable_tables(sa.MetaData(), wiring.store.table.schema), wiring.store)

    def warn(connection: sa.Connection) -> None:
        for one in abandoned_timers(timers, connection):
            _logger.warning("%s: %s", one.problem, one.fix)

    try:
        wiring.limited_store().inspect(warn)
    except PragmaticError as error:  # it needs no grant
        _logger.debug("could not look for timers: %s", error)


def warn_of_stranded_deliveries(wiring: Wiring, subscriptions: Subscriptions) -> None:
    """Call it before the subscribers are registered, which hides that the group is new."""
    durable, outbox = subscriptions.durable, wiring.store.table
    own = durable.group if durable else wiring.messaging.group or outbox.name
    table, queues, *_ = durable.tables if durable else durable_tables(sa.MetaData(), outbox.schema)
    group, name = table.c.consumer_group, table.c.subscriber
    is_queued = sa.exists().where(queues.c.consumer_group == group, queues.c.subscriber == name)
    query = sa.select(group, name, table.c.served_at, is_queued).where(
        (group == own) | name.in_({one.name for one in subscriptions.declared})
    )
    stranded: set[tuple[str, str]] = set()

    def find(connection: sa.Connection) -> None:
        if not sa.inspect(connection).has_table(table.name, schema_of(table, connection)):
            return
        rows, now = connection.execute(query).all(), database_time(connection, table)
        is_new = all(row.consumer_group != own for row in rows)
        for of_group, subscriber, served_at, has_queue in rows:
            # Another group may be another service, which then keeps serving it.
            is_former = of_group != own and (is_new or now - utc(served_at) >= UNSERVED_AFTER)
            if has_queue and (is_former if durable else of_group == own):
                stranded.add((subscriber, of_group))

    try:
        wiring.limited_store().inspect(find)
    except PragmaticError as error:  # a service without durable=True needs no grant
        _logger.debug("could not look for unfinished deliveries: %s", error)
    for subscriber, of_group in sorted(stranded):
        _logger.warning(
            "subscriber %r has unfinished events in group %s, which this process does not handle "
            "%s. If they are this service's, newer events will overtake them: finish them with "
            "the previous configuration first",
            *(subscriber, of_group, f"in group {own}" if durable else "without durable=True"),
        )
