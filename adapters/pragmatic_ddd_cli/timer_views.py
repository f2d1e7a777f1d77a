"""The table of timers, with what has become of each timer's event."""

from collections.abc import Mapping, Sequence

import attrs

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_cli.terminal import print_table
from pragmatic_ddd_cli.views import aggregate_name, shortened
from pragmatic_ddd_sqlalchemy.errors import is_permission_error
from pragmatic_ddd_sqlalchemy.operations import JobOperations, JobView, Outcome, TimerEntry


def outcomes_of(timers: Sequence[TimerEntry], jobs: JobOperations) -> dict[str, JobView]:
    """Return the timers' events by id, as far as the user may read them."""
    try:
        return jobs.find_all(timer.id for timer in timers)
    except OutboxStoreError as error:
        if not is_permission_error(error):
            raise
        return {}


def print_timers(timers: Sequence[TimerEntry], outcomes: Mapping[str, JobView]) -> None:
    """Print one line per timer."""
    print_table(
        ["ID", "DUE", "STATE", "KIND", "NAME", "TYPE", "AGGREGATE", "ERROR"],
        [_cells(timer, outcomes.get(timer.id)) for timer in timers],
    )


def with_failure(timer: TimerEntry, view: JobView | None) -> TimerEntry:
    """Add the failure of a timeout, which keeps its timer until its saga has handled it."""
    if timer.state == "fired" and view and view.outcome in (Outcome.FAILED, Outcome.RETRYING):
        return attrs.evolve(timer, state=view.outcome, last_error=view.error)
    return timer


def _cells(timer: TimerEntry, view: JobView | None) -> list[object]:
    timer = with_failure(timer, view)
    is_job = timer.kind is TimerKind.EVENT and view is not None and view.is_job
    return [
        timer.id,
        timer.due_at,
        timer.state,
        "JOB" if is_job else timer.kind,
        timer.name,
        timer.event_type,
        aggregate_name(timer.aggregate_type, timer.aggregate_id),
        shortened(timer.last_error),
    ]
