"""The warning and the error for events and jobs that were raised but never stored."""

from collections import Counter
from collections.abc import Collection, Iterable

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.scheduling import ScheduledEvent, TimerRequest
from pragmatic_ddd.domain.triggered_events import TriggeredEvents
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TimerChange

_misuse = MisuseLog(__name__)

_DISCARDED = "%s %s discarded, because %s"

UNIT_OF_WORK_ENDED = (
    "the unit of work ended with no later commit: call commit() after the last event or job, or "
    "rollback() to discard them on purpose"
)


def warn_unstored(names: Iterable[str], reason: str) -> None:
    """Log one warning that names each kind of event or job, if there are any."""
    if counts := Counter(names):
        _misuse.always("events-discarded").warn(_DISCARDED, *_listed(counts), reason)


def unstored_error(names: Iterable[str], reason: str) -> UnitOfWorkError:
    """Return an error with the text of that warning."""
    return UnitOfWorkError(_DISCARDED % (*_listed(Counter(names)), reason))


def unstored_names(
    aggregates: Collection[AggregateRoot], records: Iterable[OutboxMessage | TimerChange] = ()
) -> list[str]:
    """Name what a commit would store, which is nothing if an aggregate has a broken rule."""
    if any(aggregate.broken_rules for aggregate in aggregates):
        return []
    names = []
    for aggregate in aggregates:
        names += pending_names(aggregate.triggered_events, aggregate.aggregate_name)
    for record in records:
        if isinstance(record, OutboxMessage):
            names.append(_message_name(record))
        elif record.message is not None:
            names.append(f"scheduled {_message_name(record.message)}")
    return names


def pending_names(events: TriggeredEvents, aggregate_name: str) -> list[str]:
    """Name an aggregate's events. Deferred ones are not built, because that could run SQL."""
    names = []
    for item in events.mark():
        if isinstance(item, DomainEvent):
            names.append(f"event {item.event_type}")
        elif not isinstance(item, TimerRequest):
            names.append("a deferred event")
    names += map(_scheduled_name, events.scheduled().values())
    return [f"{name} of {aggregate_name}" for name in names]


def _listed(counts: Counter[str]) -> tuple[str, str]:
    """Return the subject and the verb of a message."""
    listed = [name if count == 1 else f"{name} ({count} times)" for name, count in counts.items()]
    return ", ".join(listed), "was" if len(listed) == 1 else "were"


def _scheduled_name(scheduled: ScheduledEvent) -> str:
    if scheduled.is_deferred:
        return f"timer {scheduled.name!r}"
    return f"scheduled event {scheduled.event.event_type}"


def _message_name(message: OutboxMessage) -> str:
    if message.aggregate_type == message.event_type:
        return f"job {message.event_type}"
    return f"event {message.event_type} of {message.aggregate_type}"
