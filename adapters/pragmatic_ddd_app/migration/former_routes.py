"""The events that a service used to receive through its broker, and now takes from its outbox."""

import datetime as dt
from collections import defaultdict
from collections.abc import Collection, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT


@attrs.frozen(kw_only=True)
class FormerRoute:
    """A stored subscription to one of the service's own events or jobs.

    Attributes:
        name: The event's name or alias.
        event: Its class.
        topic: The topic to which the service publishes it.
    """

    name: str
    event: type[DomainEvent]
    topic: str


@attrs.frozen(kw_only=True)
class FormerRoutes:
    """The stored subscriptions of a group, compared with the application's declarations.

    Attributes:
        own: Those to its own events. A subscriber that is new in this release has none.
        undeclared: The subscribers and event names of those that the application does not declare.
            Another worker may run them, and consume any topic.
        served_at: For each own event with a declared subscriber, the last heartbeat of its
            subscriptions, or else their registration.
    """

    own: Collection[FormerRoute]
    undeclared: Collection[tuple[str, str]]
    served_at: Mapping[str, dt.datetime]


def read_former_routes(
    connection: sa.Connection, wiring: Wiring, subscriptions: Subscriptions
) -> FormerRoutes:
    """Read the subscriptions of the application's group."""
    setup = subscriptions.durable
    declared = {
        (subscription.name, name): subscription
        for subscription in subscriptions.declared
        for event in subscription.event_types
        for name in (event.event_type, *event.event_aliases)
    }
    classes = {
        name: event
        for event in wiring.messaging.events
        for name in (event.event_type, *event.event_aliases)
    }
    columns = setup.tables.subscriptions.c
    query = sa.select(*columns["subscriber", "event_type", "served_at"])
    own = []
    undeclared = []
    heartbeats = defaultdict(list)
    for subscriber, name, served_at in connection.execute(
        query.where(columns.consumer_group == setup.group)
    ):
        subscription = declared.get((subscriber, name))
        if subscription is None:
            undeclared.append((subscriber, name))
        topic = setup.boundary.topic_of(name)
        if name not in classes or not topic:
            continue
        if setup.boundary.returns_through_broker(name) and not issubclass(classes[name], Job):
            continue
        if subscription is not None and subscription.topics and topic not in subscription.topics:
            continue  # another service's event
        own.append(FormerRoute(name=name, event=classes[name], topic=topic))
        if subscription is not None:
            heartbeats[name].append(utc(served_at))
    latest = {name: max(times) for name, times in heartbeats.items()}
    return FormerRoutes(own=own, undeclared=undeclared, served_at=latest)


def first_missing_send(
    connection: sa.Connection, wiring: Wiring, group: str, routes: FormerRoutes
) -> dt.datetime | None:
    """Return the first time after the last heartbeat at which a row without a delivery was sent.

    That is no reason to store one: an operator may have discarded the event, or another shard may
    have handled it.
    """
    if not routes.served_at:
        return None
    row = wiring.store.table.c
    delivery = wiring.timers.tables.deliveries.c
    stored_time = backend_of(connection.dialect).operations.comparable_time
    is_unserved = (
        (row.event_type == name) & (row.sent_at >= stored_time(served_at))
        for name, served_at in routes.served_at.items()
    )
    query = sa.select(sa.func.min(row.sent_at)).where(
        sa.or_(*is_unserved),
        row.status == OutboxStatus.SENT.value,
        row.sent_at < UNCONFIRMED_AT,
        ~sa.exists().where(delivery.message_id == row.message_id, delivery.consumer_group == group),
    )
    sent_at = connection.scalar(query)
    return None if sent_at is None else utc(sent_at)


def consumed_events(subscriptions: Subscriptions) -> set[tuple[str, str]]:
    """Return the topic and the name of each event that the application consumes."""
    boundary = subscriptions.durable.boundary
    return {
        (topic, name)
        for subscription in subscriptions.declared
        for event in subscription.event_types
        for topic in boundary.consumed_topics(subscription, event)
        for name in (event.event_type, *event.event_aliases)
    }
