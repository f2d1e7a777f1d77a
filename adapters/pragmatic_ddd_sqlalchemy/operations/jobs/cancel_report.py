"""The result of cancelling jobs."""

import enum
from collections.abc import Mapping

import attrs

from pragmatic_ddd_sqlalchemy.operations.jobs.views import SCHEDULED_ID_HINT


class NotCancelled(enum.StrEnum):
    """Why a job was not cancelled.

    Attributes:
        RUNNING: A worker is running it, or has claimed it together with a running job.
        PUBLISHING: A process held its timer or its outbox row until the timeout.
        IN_BROKER: It is a command that the broker has taken to another service.
        CONNECTOR: With change data capture, no relay has stored its deliveries yet.
        SHARED: Another subscriber needs its timer or its outbox row.
        FINISHED: Its subscribers have finished it, or were removed.
        PARTLY_FINISHED: A subscriber has finished it since it was selected, and it is cancelled
            for the others.
        REPLACED: The application has replaced or cancelled it since it was selected.
        ALREADY_CANCELLED: It was cancelled or skipped before.
        NOT_FOUND: No job has this id, or the subscriber does not take it.
        DOMAIN_EVENT: It is not a job.
        SCHEDULE: It is the schedule of a cron job or of a recurring event.
    """

    RUNNING = "running"
    PUBLISHING = "publishing"
    IN_BROKER = "in_broker"
    CONNECTOR = "connector"
    SHARED = "shared"
    FINISHED = "finished"
    PARTLY_FINISHED = "partly_finished"
    REPLACED = "replaced"
    ALREADY_CANCELLED = "already_cancelled"
    NOT_FOUND = "not_found"
    DOMAIN_EVENT = "domain_event"
    SCHEDULE = "schedule"

    @property
    def description(self) -> str:
        """The reason in words, for one job or for several."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    NotCancelled.RUNNING: "running, or claimed together with a running job",
    NotCancelled.PUBLISHING: "still being published",
    NotCancelled.IN_BROKER: "already sent to another service",
    NotCancelled.CONNECTOR: "waiting for change data capture",
    NotCancelled.SHARED: "in a timer or an outbox row that another subscriber needs",
    NotCancelled.FINISHED: "already finished, or dropped with its subscriber",
    NotCancelled.PARTLY_FINISHED: "just finished by one subscriber, but cancelled for the others",
    NotCancelled.REPLACED: "replaced or cancelled by the application in the meantime",
    NotCancelled.ALREADY_CANCELLED: "already cancelled or skipped",
    NotCancelled.NOT_FOUND: f"not found; {SCHEDULED_ID_HINT}",
    NotCancelled.DOMAIN_EVENT: "a domain event, not a job",
    NotCancelled.SCHEDULE: "a cron schedule, which stays in place",
}


@attrs.frozen(kw_only=True)
class CancelReport:
    """What a cancellation has done. Each matched job is in either ``cancelled`` or ``left``.

    Attributes:
        matched: The ids of the selected jobs that had not finished.
        cancelled: The ids of those that will not run.
        left: Why each of the others was not cancelled. In a dry run, it has the jobs that were
            sent to another service, wait for a connector, or are needed by another subscriber.
        ignored: Why an id that was given, or that a filter has found, is not in ``matched``.
        in_doubt: The ids in ``cancelled`` whose outbox row had an unconfirmed attempt to publish
            it. If that attempt succeeds or has reached a broker, the job still runs.
        undeclared: The number of jobs under each name that a filter has left out, because the
            application does not declare that name. They may belong to another service.
    """

    matched: tuple[str, ...]
    cancelled: tuple[str, ...] = ()
    left: Mapping[str, NotCancelled] = attrs.Factory(dict)
    ignored: Mapping[str, NotCancelled] = attrs.Factory(dict)
    in_doubt: tuple[str, ...] = ()
    undeclared: Mapping[str, int] = attrs.Factory(dict)
