"""Finds the positions at which a consumer would continue, for the operator's tools."""

from collections.abc import Mapping

from pragmatic_ddd.application.events.topic_log import TopicLog
from pragmatic_ddd.ports.positions import Position
from pragmatic_ddd_sqlalchemy.deliveries.positions import StoredPosition


def current_positions(
    log: TopicLog, stored: Mapping[str, StoredPosition] | None
) -> dict[str, Position]:
    """Return a topic's stored positions, or the broker's if the database has none."""
    if stored is None:
        return log.committed()
    # A partition that appeared later is unread from its first offset.
    unread = dict.fromkeys(log.locate("earliest"), Position(0))
    return unread | {name: row.position for name, row in stored.items()}
