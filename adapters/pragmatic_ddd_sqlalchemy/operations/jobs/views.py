"""What has happened to a job or event, whichever table holds it."""

import datetime as dt
import enum
from collections.abc import Mapping

import attrs

from pragmatic_ddd.domain.events import is_default_job_key
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import summary_of

SCHEDULED_ID_HINT = (
    "a job that was enqueued with after= or at= is stored under a new id, so search by a field"
)


class Outcome(enum.StrEnum):
    """The state of a job or event. If its subscribers differ, the first of these applies.

    ``PUBLISHED`` means that it has left the outbox, and that this database knows no more.

    In a running batch, only the first event of each aggregate is ``RUNNING``.
    """

    FAILED = "failed"
    RETRYING = "retrying"
    RUNNING = "running"
    WAITING = "waiting"
    SCHEDULED = "scheduled"
    PUBLISHED = "published"
    CANCELLED = "cancelled"
    DONE = "done"


@attrs.frozen(kw_only=True)
class SubscriberOutcome:
    """The state of a job or event for one subscriber.

    Attributes:
        subscriber: The subscriber's name.
        group: Its consumer group.
        outcome: The state.
        at: When it is due, if it is scheduled or retrying. Otherwise, when it entered the state.
        attempts: The failures that count toward the subscriber's limit.
        error: The last error, or who cancelled it and why.
        traceback: The traceback of that error, with the errors of earlier attempts.
        has_delivery: Whether it has reached the subscriber's queue.
        reason: Which process runs it or, in the result of ``find``, what it waits for. If it is
            done, why a saga has ignored it.
    """

    subscriber: str
    group: str
    outcome: Outcome
    at: dt.datetime | None
    attempts: int = 0
    error: str | None = None
    traceback: str | None = None
    has_delivery: bool = False
    reason: str | None = None


@attrs.frozen(kw_only=True)
class JobView:
    """A job or event, with its outcome for each subscriber.

    Attributes:
        message_id: Its id.
        event_type: Its name.
        aggregate_type: The aggregate's name. For an enqueued job, it equals ``event_type``.
        aggregate_id: The aggregate's id, or the job's key, which may be generated.
        is_job: Whether it is a job. Only an application recognizes the tick of a cron job.
        fields: The user's fields as they are stored, or ``None`` if the payload is encrypted,
            erased or no longer kept.
        created_at: When it was stored in the first table that still has it.
        outcome: The first ``Outcome`` that applies to a subscriber or to its publication.
        error: The error that belongs to ``outcome``.
        subscribers: The outcomes by group and name.
        at: The time that belongs to ``outcome``; see ``SubscriberOutcome``.
        is_cancelled_timer: Whether an operator has cancelled its timer.
    """

    message_id: str
    event_type: str
    aggregate_type: str
    aggregate_id: str
    is_job: bool
    fields: Mapping[str, object] | None
    created_at: dt.datetime
    outcome: Outcome
    error: str | None
    subscribers: tuple[SubscriberOutcome, ...]
    at: dt.datetime | None = None
    is_cancelled_timer: bool = False

    @property
    def key(self) -> str | None:
        """``aggregate_id``, unless that was generated for a job without a key."""
        return None if is_default_job_key(self.aggregate_id) else self.aggregate_id

    @property
    def summary(self) -> str:
        """The first fields on one short line, such as ``order_id=4711``."""
        return summary_of(self.fields or {})

    @property
    def is_finished(self) -> bool:
        """Whether it is done or cancelled for every subscriber."""
        return self.outcome in (Outcome.DONE, Outcome.CANCELLED)

    def _of_subscriber(self, name: str) -> JobView | None:
        """Return the view with only this subscriber's outcome, or ``None`` if it has none."""
        for state in self.subscribers:
            if state.subscriber == name:
                return attrs.evolve(
                    self,
                    outcome=state.outcome,
                    error=state.error,
                    at=state.at,
                    subscribers=(state,),
                )
        return None


@attrs.frozen(kw_only=True)
class JobPage:
    """The result of a search.

    Attributes:
        jobs: The matching jobs and events, newest first.
        next_after: The ``after`` that continues the search, or ``None`` if it is complete.
        stopped_early: Whether it has reached its limit of rows before the page was full.
        unreadable: The number of payloads that it could not read, such as encrypted ones.
    """

    jobs: tuple[JobView, ...]
    next_after: str | None
    stopped_early: bool
    unreadable: int
