"""Handles the rows that an application's connector drops: local jobs, and unknown due rows."""

from collections.abc import Collection, Sequence

import attrs

from pragmatic_ddd.application.outbox.sending.own_work import IOwnWork
from pragmatic_ddd_sqlalchemy.store.cdc import CdcRows

_JOBS_PER_NAME = 1000  # in one round, so that a large batch does not hold up other jobs
_ROWS_IN_MEMORY = 10_000
_UNKNOWN = (
    "was dropped by the connector, which does not know {}: run `pragmatic-ddd cdc apply` from the "
    "newest release, and then replay it"
)


@attrs.frozen
class DroppedRows:
    """Thread-safe. ``rows`` must store deliveries through ``own_work``."""

    rows: CdcRows
    own_work: IOwnWork

    def store_jobs(self) -> int:
        """Pass some of the waiting local jobs to their subscribers, and return their number."""
        rows = self.rows.internals
        names = rows.due_types()
        if names:
            # A job is committed with its subscription, so this later read sees that.
            names.intersection_update(self.own_work.local_job_names())
        return sum(rows.confirm_jobs(name, _JOBS_PER_NAME) for name in sorted(names))

    def remove_from(self, passed: Sequence[int], published: Collection[str]) -> list[int]:
        """Return the passed rows that the connector has not dropped. Dead-letter unknown ones.

        Args:
            passed: The rows, in any order.
            published: The names that the connector in Kafka Connect does not drop.
        """
        remaining = []
        for start in range(0, len(passed), _ROWS_IN_MEMORY):
            rows = self.rows.waiting(passed[start : start + _ROWS_IN_MEMORY])
            job_names = self.own_work.local_job_names() if rows else ()
            for row in rows:
                if row.is_due and row.event_type in job_names:  # store_jobs takes it
                    continue
                if row.is_due and not row.is_requeued and row.event_type not in published:
                    self.rows.internals.dead_letter(row.id, _UNKNOWN.format(row.event_type))
                else:
                    remaining.append(row.id)
        return remaining
