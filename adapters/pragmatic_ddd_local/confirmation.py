"""Turns the outcomes of in-process subscribers into a receipt or a publish error."""

from collections.abc import Sequence

from pragmatic_ddd.application.events import Outcome, SubscriberOutcome
from pragmatic_ddd.application.events.dispatch import cause, summary
from pragmatic_ddd.errors import EventPublishError, InboxUnavailableError, PartitionUnavailableError
from pragmatic_ddd.ports import Receipt

TOPIC = "in-process"
_MAX_RECEIPT_LENGTH = 500


class InboxOutageError(PartitionUnavailableError):
    """A subscriber's inbox is unavailable. The outbox waits, and keeps sending other aggregates."""

    __str__ = EventPublishError.__str__


def confirm(event_id: str, outcomes: Sequence[SubscriberOutcome]) -> None:
    """Check that no subscriber failed.

    Raises:
        EventPublishError: At least one subscriber failed. The message lists all failures.
        InboxOutageError: The same, but it uses no attempt, because an inbox was unavailable.
    """
    failures = [result for result in outcomes if result.outcome is Outcome.FAILED]
    if failures:
        is_outage = any(isinstance(failure.error, InboxUnavailableError) for failure in failures)
        kind = InboxOutageError if is_outage else EventPublishError
        raise kind(event_id, TOPIC, summary(failures)) from cause(failures)


def receipt_for(outcomes: Sequence[SubscriberOutcome]) -> Receipt:
    """Return a receipt that lists each subscriber and its outcome."""
    return Receipt(f"{TOPIC}: {summary(outcomes)}"[:_MAX_RECEIPT_LENGTH])
