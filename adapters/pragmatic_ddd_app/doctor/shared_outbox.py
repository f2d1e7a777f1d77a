"""Detects another relay that sends the rows of this outbox table to a different topic.

Neither a row nor a subscription names its topic, so the evidence is another group's delivery.
A renamed topic leaves such deliveries too, but gets no new ones once its deploy has ended.
"""

import datetime as dt
import logging
from collections.abc import Collection, Iterator
from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.application.periodic import Job
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)

_INTERVAL = dt.timedelta(minutes=1)
_DEPLOY_TIME = dt.timedelta(minutes=5)
# A single check cannot wait for new rows, so it attributes older ones to a renamed topic.
_MAX_ROW_AGE = dt.timedelta(hours=1)


class _RowSentElsewhere(NamedTuple):
    topic: str
    created_at: dt.datetime
    problem: Problem


def relays_to_broker(wiring: Wiring, roles: Collection[str]) -> bool:
    """Return whether this process chooses the topic for rows that another may have written."""
    return wiring.messaging.has_broker and "relay" in roles and wiring.sends


def shared_outbox_problems(
    wiring: Wiring, setup: DurableSetup, connection: sa.Connection
) -> list[Problem]:
    """Return a warning for each other topic that has recently received a row of this outbox."""
    oldest = database_time(connection, wiring.store.table) - _MAX_ROW_AGE
    rows = _rows_sent_elsewhere(wiring, setup, connection)
    by_topic = {row.topic: row.problem for row in rows if row.created_at > oldest}
    return list(by_topic.values())


class SharedOutboxWatch:
    """Watches the last event that each subscriber of another group has handled.

    Attributes:
        job: Repeats the check, which takes two index lookups for each such subscriber.
    """

    def __init__(self, wiring: Wiring, setup: DurableSetup) -> None:
        self._wiring = wiring
        self._setup = setup
        self._noticed_at: dict[str, dt.datetime] = {}  # by topic, in database time
        self._has_warned = False
        self.job = Job(self._check, self._report_error, first_delay=_INTERVAL)

    def _check(self) -> dt.timedelta:
        if not self._has_warned:
            self._wiring.limited_store().inspect(self._compare)
        return _INTERVAL

    def _compare(self, connection: sa.Connection) -> None:
        for row in _rows_sent_elsewhere(self._wiring, self._setup, connection):
            if row.topic not in self._noticed_at:
                self._noticed_at[row.topic] = database_time(connection, self._wiring.store.table)
            elif row.created_at > self._noticed_at[row.topic] + _DEPLOY_TIME:
                _misuse.always("shared-outbox").warn("%s", row.problem)
                self._has_warned = True
                return

    def _report_error(self, error: BaseException) -> dt.timedelta:
        # The other parts of the process report an outage, and a relay may lack the grants.
        _logger.debug("could not look for another service's events in the outbox: %r", error)
        return _INTERVAL


def _rows_sent_elsewhere(
    wiring: Wiring, setup: DurableSetup, connection: sa.Connection
) -> Iterator[_RowSentElsewhere]:
    outbox = wiring.store.table
    query = sa.select(outbox.c.event_type, outbox.c.created_at)
    for group, topic, message_id in _last_handled(setup, connection):
        row = connection.execute(query.where(outbox.c.message_id == message_id)).first()
        if row is None:
            continue
        try:
            targets = wiring.messaging.topics([(row.event_type, None)])
        except PragmaticError:  # a relay that has no topic for the row cannot misroute it
            continue
        if targets and topic not in targets:
            problem = warning(
                f"group {group!r} receives {row.event_type} from table {outbox.fullname} on "
                f"topic {topic}, but this relay sends such rows to {targets[0]}, where that "
                "group can miss them",
                "give both services the same topic, and then recover the missed events with "
                "`pragmatic-ddd resend`. A service that has not run yet can have its own outbox "
                "table instead, with store=. If you are renaming the topic, rename it in that "
                "group too",
            )
            yield _RowSentElsewhere(topic, utc(row.created_at), problem)


def _last_handled(setup: DurableSetup, connection: sa.Connection) -> Iterator[tuple[str, str, str]]:
    """Yield the group, topic and message id of each delivery that came from a broker."""
    tables = setup.tables
    subscription = tables.subscriptions.c
    delivery = tables.deliveries.c
    names = sa.select(subscription.consumer_group, subscription.subscriber).distinct()
    others = names.where(subscription.consumer_group != setup.group)
    for group, name in connection.execute(others).all():
        subscriber = SubscriberSql(tables, group, name)
        query = subscriber.select([DeliveryStatus.DONE], delivery.topic, delivery.message_id)
        last = connection.execute(query.order_by(delivery.status_at.desc()).limit(1)).first()
        if last is not None and last.topic:
            yield group, last.topic, last.message_id
