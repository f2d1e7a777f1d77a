"""Copies a finished job under a new id."""

import datetime as dt
import shlex
from collections.abc import Callable, Collection, Iterable

import attrs

from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.application.payloads import FORMAT_HEADERS
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.domain.events import generate_job_key, is_default_job_key
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import message_headers
from pragmatic_ddd.ports.outbox_message import OutboxMessage
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.operations.jobs.views import JobView, Outcome

_OF_THE_FIRST_RUN = (
    message_headers.TRACEPARENT,
    message_headers.TRACESTATE,
    message_headers.OCCURRED_AT,
    message_headers.REDRIVEN,
    *FORMAT_HEADERS,
)
_OF_THE_PAYLOAD = FORMAT_HEADERS | {message_headers.OCCURRED_AT}


@attrs.frozen(kw_only=True)
class JobDeclarations:
    """What only the application knows about its jobs.

    Attributes:
        encoding: Reads and writes payloads, which may be encrypted.
        event_classes: The classes of its jobs and of its domain events.
        subscribers_of: Returns the names of all declared subscribers of a class.
        is_latest_only: Returns whether a job is a cron tick, or a subscriber has ``latest_only``.
    """

    encoding: EventEncoding
    event_classes: Iterable[type[DomainEvent]]
    subscribers_of: Callable[[type[DomainEvent]], Collection[str]]
    is_latest_only: Callable[[type[DomainEvent], OutboxMessage], bool]

    def job_in(self, message: OutboxMessage) -> Job:
        """Decode a job, or raise ``SubscriptionError`` for a domain event."""
        event = self.encoding.decode(message)
        if not isinstance(event, Job):
            raise SubscriptionError(
                f"{message.message_id} is the domain event {message.event_type}, and a copy would "
                "claim that it has happened twice: only jobs can run again"
            )
        return event

    def copy_of(self, message: OutboxMessage, new_id: str, now: dt.datetime) -> OutboxMessage:
        """Return a job under a new id. It keeps its key and its headers, such as the tenant."""
        key = message.aggregate_id
        if is_default_job_key(key):
            key = generate_job_key(new_id)
        job = self.job_in(message).placed_at(0, 0)
        job.__dict__.update(aggregate_id=key)
        # The application's headers function belongs to a request, and there is none here.
        encoding = attrs.evolve(self.encoding, headers=dict)
        # A renamed job is recognized, and ordered by its key, only under its current name.
        is_tick = message.aggregate_type == TICK_AGGREGATE_TYPE
        aggregate_type = TICK_AGGREGATE_TYPE if is_tick else job.event_type
        copy = encoding.encode_occurrence(job, now, aggregate_type=aggregate_type, event_id=new_id)
        headers = {
            name: value for name, value in message.headers.items() if name not in _OF_THE_FIRST_RUN
        }
        headers |= {name: copy.headers[name] for name in _OF_THE_PAYLOAD if name in copy.headers}
        headers.setdefault(message_headers.CORRELATION_ID, message.message_id)
        headers[message_headers.CAUSATION_ID] = message.message_id
        return attrs.evolve(copy, headers=headers)


def check_finished(view: JobView) -> None:
    """Raise ``SubscriptionError`` unless a job is done or cancelled for every subscriber."""
    if not view.is_finished:
        raise SubscriptionError(f"job {view.message_id} {_why_unfinished(view)}")


def _why_unfinished(view: JobView) -> str:
    if view.outcome is Outcome.PUBLISHED:
        return (
            "has left the outbox, but has no result here. It is a command to another service, or "
            "had no subscriber, or its result was purged: enqueue a new job if it should run again"
        )
    if view.outcome is not Outcome.FAILED:
        return f"is {view.outcome}: wait until it has finished"
    words = ["pragmatic-ddd", "replay", view.message_id]
    for state in view.subscribers:
        if state.has_delivery and state.outcome is Outcome.FAILED:
            words += ["--subscriber", state.subscriber]
            break
    return f"has failed: retry it with `{shlex.join(words)}`"
