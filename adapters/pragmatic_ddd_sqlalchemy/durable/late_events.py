"""Warns of an event that arrives after a later version of its aggregate, as after a restore.

The check is part of the statements that store a batch. It compares each queue's first new delivery
with the last ones before it, so its cost does not grow with the queue.

A lower version is normal in these cases, which are not reported:

- The events come from different topics.
- They are broadcasts of different types, which independent subscribers send.
- The aggregate was deleted and recreated. Its events are newer, as their time-ordered ids show.
"""

import itertools
import re
from collections.abc import Sequence

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.ports.message_headers import OCCURRED_AT, PAYLOAD_TYPE
from pragmatic_ddd_sqlalchemy.durable.new_rows import NewDelivery, NewRows
from pragmatic_ddd_sqlalchemy.durable.rows import QueuePosition, QueueRow, delivered_message

_logger = get_logger(__name__)

IS_LATER_VERSION = (
    "d.aggregate_version > b.aggregate_version AND d.message_id > b.message_id "
    "AND d.topic = b.topic AND (d.event_type = b.event_type) IS NOT FALSE"
)
_UUID7_START = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-")


class FirstDelivery(QueuePosition):
    """A queue's first new delivery."""

    aggregate_version: int | None  # None if it cannot be checked
    event_type: str | None  # None to compare it with events of any type
    message_id: str
    topic: str


class ReservedQueue(QueueRow):
    """A queue that is being appended to, and the result of the check."""

    has_later_version: bool | None


def first_deliveries(rows: NewRows) -> list[FirstDelivery]:
    """Return what the statements compare. Call it while ``seq`` is still relative."""
    return [
        FirstDelivery(
            queue_key=key,
            seq=queued[0]["seq"],
            aggregate_version=_comparable_version(queued[0]),
            event_type=queued[0]["event_type"] if _is_broadcast(queued[0]) else None,
            message_id=queued[0]["message_id"],
            topic=queued[0]["topic"],
        )
        for key, queued in rows.by_queue.items()
    ]


def late_in_batch(rows: NewRows) -> list[NewDelivery]:
    """Return the deliveries that directly follow a later version in their own batch."""
    return [
        delivery
        for queued in rows.by_queue.values()
        for previous, delivery in itertools.pairwise(queued)
        if _is_later_version(previous, delivery)
    ]


def warn_of_late_events(rows: NewRows, queues: Sequence[ReservedQueue]) -> None:
    """Log the late deliveries of a stored batch."""
    late = [rows.by_queue[queue["queue_key"]][0] for queue in queues if queue["has_later_version"]]
    for delivery in (*late, *late_in_batch(rows)):
        _logger.warning(
            "event %s (%s of %s %r, version %s) has reached subscriber %r after a later version. "
            "It is still handled, so check that it does not overwrite newer data. If you have "
            "restored a consumer's database, read the topic again instead of resending events",
            escape_controls(delivery["message_id"]),
            delivery["event_type"],
            escape_controls(delivery["aggregate_type"]),
            delivery["aggregate_id"],
            delivery["aggregate_version"],
            delivery["subscriber"],
            extra=message_fields(delivered_message(delivery), delivery["subscriber"]),
        )


def _comparable_version(delivery: NewDelivery) -> int | None:
    return delivery["aggregate_version"] if _UUID7_START.match(delivery["message_id"]) else None


def _is_broadcast(delivery: NewDelivery) -> bool:
    """A domain event has its time in the payload, unless that has its own content type."""
    headers = delivery["headers"] or ""
    return f'"{OCCURRED_AT}"' in headers and f'"{PAYLOAD_TYPE}"' not in headers


def _is_later_version(previous: NewDelivery, delivery: NewDelivery) -> bool:
    """The same condition as ``IS_LATER_VERSION``."""
    version = _comparable_version(delivery)
    return (
        version is not None
        and (previous["aggregate_version"] or 0) > version
        and previous["message_id"] > delivery["message_id"]
        and previous["topic"] == delivery["topic"]
        and (previous["event_type"] == delivery["event_type"] or not _is_broadcast(delivery))
    )
