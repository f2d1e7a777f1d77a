"""Recognizes the sent rows of jobs that stayed within the service, which a resend leaves out.

A sender would publish such a job, once it has been deleted or has become a command. The receipt is
not enough to recognize it, because the events of a service without a broker have it too.
"""

from collections.abc import Callable
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT

_logger = get_logger(__name__)

JOB_COLUMNS = ("event_type", "aggregate_type", "aggregate_id", "aggregate_version", "receipt")


@attrs.define(kw_only=True)
class LocalJobs:
    """Examines the rows of one resend.

    Attributes:
        is_job: Takes a message's name, its aggregate's type and its aggregate's id.
        removed: The names whose subscriptions were removed, or ``None`` if the user cannot tell.
        doubtful: The names of the rows that it has taken for jobs, although they may be events.
    """

    is_job: Callable[[str, str, str], bool]
    removed: set[str] | None
    doubtful: set[str] = attrs.field(factory=set, init=False)

    def includes(self, row: sa.Row[Any]) -> bool:
        """Return whether a row with ``JOB_COLUMNS`` must not be resent."""
        if row.receipt != STORED_RECEIPT:
            return False
        name = row.event_type
        is_unversioned = row.aggregate_version is None
        if is_unversioned and self.is_job(name, row.aggregate_type, row.aggregate_id):
            return True
        if self.removed is not None and name not in self.removed:
            return False
        # The row of an aggregate's job or of a keyed tick looks like an event's. Ask as for an
        # enqueued job, so that only a declaration can show that it is an event.
        if self.is_job(name, name, row.aggregate_id):
            self.doubtful.add(name)
            return True
        return False

    def warn_of_doubts(self) -> None:
        """Log the ``doubtful`` names, if there are any."""
        if self.doubtful:
            _logger.warning(
                "a resend leaves out the messages named %s, which never reached a broker and may "
                "be jobs: if they are events, run it with an application that declares them",
                escape_controls(", ".join(sorted(self.doubtful))),
            )
