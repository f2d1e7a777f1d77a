"""Finds subscribers that have received other services' events from a topic that they do not name.

A service used to consume the topics of its own events, so it also received what others published
there. Such an event has a delivery, but no row in the outbox. So has an own event whose row was
purged, and the time in an event's id shows whether that is possible.
"""

import datetime as dt
import uuid
from collections.abc import Collection, Iterator
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app.declarations.subscription import by_name, subscribed_names
from pragmatic_ddd_app.migration.former_routes import consumed_events
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.backends.selection import force_index
from pragmatic_ddd_sqlalchemy.durable.tables import STATUS_INDEX
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.statements.table_sql import database_time
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

_SAMPLED_DELIVERIES = 10_000  # the latest of each subscriber and status
_UUID_VERSION = 7
_BITS_AFTER_TIME = 80
_EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)


def check_topics_are_named(
    connection: sa.Connection,
    wiring: Wiring,
    subscriptions: Subscriptions,
    dropped_topics: Collection[str],
) -> None:
    """Raise ``ConfigurationError`` if a subscriber would silently stop receiving others' events.

    It changes nothing, and reads only columns that every format has.

    Args:
        connection: A transaction.
        wiring: The application's outbox and broker.
        subscriptions: Its subscribers.
        dropped_topics: Topics from which it no longer needs other services' events.
    """
    if not wiring.messaging.has_broker or not subscriptions.declared:
        return
    if not has_tables([wiring.store.table, subscriptions.durable.tables.deliveries], connection):
        return
    problems = []
    consumed = consumed_events(subscriptions)
    purge = _read_purge(connection, wiring)
    for subscriber, handlers in by_name(subscriptions.declared).items():
        names = subscribed_names(handler for handler in handlers if not handler.topics)
        if not names:
            continue
        examples: dict[str, sa.Row[Any]] = {}
        for row in _without_outbox_row(connection, wiring, subscriptions, subscriber):
            is_lost = row.event_type in names and (row.topic, row.event_type) not in consumed
            if is_lost and row.topic not in dropped_topics and not purge.may_explain(row):
                examples.setdefault(row.topic, row)
        for topic, row in sorted(examples.items()):
            problem = (
                f"subscriber {subscriber!r} has received events of another service or shard from "
                f"topic {topic}, such as {row.event_type} {row.message_id}, and would no longer "
                f"receive them: add topic={topic!r} to it. If it does not need them, or if they "
                "are the service's own events that you have purged before the end of "
                f"outbox.retention, pass --drop-topic {topic} (drop_topics=[{topic!r}])"
            )
            problems.append(escape_controls(problem))
    if problems:
        raise ConfigurationError(problems)


@attrs.frozen(kw_only=True)
class _Purge:
    """What may have been deleted from the outbox.

    Attributes:
        expired_at: Rows that were sent earlier are older than the retention.
        complete_since: When the oldest remaining row was sent, if there is one. An operator's
            purge may have deleted earlier ones, even within the retention.
        own_aggregates: The aggregate types and jobs of the remaining rows. A declaration proves
            nothing, because a receiver also has the sender's jobs, and may have its models.
    """

    expired_at: dt.datetime
    complete_since: dt.datetime | None
    own_aggregates: Collection[str]

    def may_explain(self, delivery: sa.Row[Any]) -> bool:
        """Return whether a delivery without an outbox row can be of an own event."""
        created_at = _time_in(delivery.message_id)
        if (created_at or utc(delivery.created_at)) <= self.expired_at:
            return True
        if self.complete_since is None or (created_at and created_at >= self.complete_since):
            return False
        return delivery.aggregate_type in self.own_aggregates


def _read_purge(connection: sa.Connection, wiring: Wiring) -> _Purge:
    outbox = wiring.store.table
    columns = outbox.c
    first_id = connection.scalar(sa.select(sa.func.min(columns.id)))
    first_sent_at = connection.scalar(
        sa.select(sa.func.min(columns.sent_at)).where(columns.sent_at < UNCONFIRMED_AT)
    )
    complete_since = None if first_sent_at is None else utc(first_sent_at)
    if first_id == 1 and complete_since is not None:  # a purge would have begun with that row
        complete_since = _EPOCH
    latest = sa.select(columns.aggregate_type).order_by(columns.id.desc())
    return _Purge(
        expired_at=database_time(connection, outbox) - wiring.relay_config.retention,
        complete_since=complete_since,
        own_aggregates=set(connection.scalars(latest.limit(_SAMPLED_DELIVERIES))),
    )


def _without_outbox_row(
    connection: sa.Connection, wiring: Wiring, subscriptions: Subscriptions, subscriber: str
) -> Iterator[sa.Row[Any]]:
    """Yield those of a subscriber's latest deliveries from a topic that the outbox lacks."""
    deliveries = subscriptions.durable.tables.deliveries
    columns = deliveries.c
    of_subscriber = sa.select(
        *columns["message_id", "event_type", "aggregate_type", "topic", "created_at"]
    ).where(columns.consumer_group == subscriptions.durable.group, columns.subscriber == subscriber)
    for status in DeliveryStatus:
        latest = of_subscriber.where(columns.status == status.value)
        latest = latest.order_by(columns.status_at.desc()).limit(_SAMPLED_DELIVERIES)
        sample = force_index(latest, deliveries, STATUS_INDEX).subquery()
        has_row = sa.exists().where(wiring.store.table.c.message_id == sample.c.message_id)
        yield from connection.execute(sa.select(sample).where(sample.c.topic != "", ~has_row)).all()


def _time_in(message_id: str) -> dt.datetime | None:
    """Return when an event was created, if its id is a UUIDv7, as it is by default."""
    try:
        parsed = uuid.UUID(message_id)
        time = _EPOCH + dt.timedelta(milliseconds=parsed.int >> _BITS_AFTER_TIME)
    except OverflowError, ValueError:
        return None
    return time if parsed.version == _UUID_VERSION else None
