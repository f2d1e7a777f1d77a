"""Warns a relay that its outbox table also holds the events of a service with another topic.

Neither a row nor a subscription names its topic, so the evidence is another group's delivery.
"""

import logging
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)


def warn_of_shared_outbox(wiring: Wiring, setup: DurableSetup) -> None:
    """Check the last event that each subscriber has handled. Never raises."""
    try:
        wiring.limited_store().inspect(lambda connection: _check(wiring, setup, connection))
    except Exception as error:  # noqa: BLE001  # a missing grant or topic must not fail the start
        _logger.debug("could not look for another service's events in the outbox: %r", error)


def _check(wiring: Wiring, setup: DurableSetup, connection: sa.Connection) -> None:
    names = setup.tables.subscriptions.c["consumer_group", "subscriber"]
    subscribers = connection.execute(sa.select(*names).distinct()).all()
    if all(group == setup.group for group, _ in subscribers):
        return
    outbox = wiring.store.table
    delivery = setup.tables.deliveries.c
    columns = delivery["consumer_group", "topic", "event_type", "message_id"]
    latest: list[Any] = []  # rows
    for group, name in subscribers:
        query = SubscriberSql(setup.tables, group, name).select([DeliveryStatus.DONE], *columns)
        if last := connection.execute(query.order_by(delivery.status_at.desc()).limit(1)).first():
            latest.append(last)
    # Services that shared a topic may be changing it together.
    own_topics = {row.topic for row in latest if row.consumer_group == setup.group}
    for group, topic, event_type, message_id in latest:
        in_outbox = sa.select(outbox.c.id).where(outbox.c.message_id == message_id)
        if not topic or topic in own_topics or connection.scalar(in_outbox) is None:
            continue
        if (targets := wiring.messaging.topics([(event_type, None)])) and topic not in targets:
            _misuse.always("shared-outbox").warn(
                "%s",
                f"group {group!r} has received {event_type} from table {outbox.fullname} on topic "
                f"{topic}, but this relay sends such rows to {targets[0]}, where that group can "
                "miss them: give each service its own outbox table with store=, or the same topic",
            )
            return
