"""The ``deliveries`` check of ``doctor``: what keeps subscribers from their events."""

import datetime as dt
import shlex
from collections.abc import Collection, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Note, Problem, RunningState, counted, warning
from pragmatic_ddd_sqlalchemy.durable.tables import DurableTables
from pragmatic_ddd_sqlalchemy.operations.heartbeats import SERVED_WITHIN
from pragmatic_ddd_sqlalchemy.operations.stalls import STALLED_AFTER
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import (
    SubscriberStatus,
    subscriber_statuses,
)

_OLD_BACKLOG = dt.timedelta(minutes=5)
_MAX_NAMED_SUBSCRIBERS = 5


def delivery_problems(
    tables: DurableTables,
    group: str | None,
    connection: sa.Connection,
    *,
    reported: Collection[tuple[str, str | None]] = (),
    outbox: sa.Table | None = None,
) -> Iterator[Problem]:
    """Find the problems of one group, or of all.

    Args:
        tables: The tables.
        group: The group's name.
        connection: The connection.
        reported: The subscribers, each with an event name or ``None``, that the caller has
            already reported as missing from the code.
        outbox: The table in which to count the subscribers' unsent events.
    """
    # Without the code, which names the group, an unserved subscriber is the only sign of a rename.
    report_unserved = warning if group is None else RunningState
    without_worker: dict[str, list[SubscriberStatus]] = {}
    for status in subscriber_statuses(tables, group, 1, connection, outbox=outbox):
        yield from _backlog_problems(status)
        if status.suspects:
            yield _crashes(status)
        if (status.name, None) in reported:
            continue
        if len(status.unserved) == len(status.last_served):
            yield report_unserved(*_unserved(status, None))
            continue
        for event_type in sorted({*status.unserved, *status.withdrawn}):
            if (status.name, event_type) not in reported:
                yield report_unserved(*_unserved(status, event_type))
        if not status.has_worker:
            without_worker.setdefault(status.group, []).append(status)
    yield from map(_missing_workers, without_worker.values())


def _missing_workers(statuses: Sequence[SubscriberStatus]) -> Note:
    """Return a note, because no worker is running between two ``run --once`` either."""
    busiest = sorted(statuses, key=lambda status: status.pending + status.in_outbox, reverse=True)
    names = [
        f"{status.name} ({status.pending} pending, {status.in_outbox} in the outbox)"
        for status in busiest[:_MAX_NAMED_SUBSCRIBERS]
    ]
    if len(statuses) > len(names):
        names.append(f"and {len(statuses) - len(names)} more")
    return Note(
        f"no worker has run {counted(len(statuses), 'subscriber')} of group {statuses[0].group} "
        f"in the last {SERVED_WITHIN.total_seconds():.0f} s: {', '.join(names)}",
        "start a worker with `pragmatic-ddd run --app MODULE:NAME`, unless a scheduler starts "
        "one with --once",
    )


def _crashes(status: SubscriberStatus) -> Note:
    """Return a note, because the event may only have run concurrently with the cause."""
    return Note(
        f"{_subject(status)} has {counted(len(status.suspects), 'event')} whose worker has "
        f"crashed repeatedly, such as {status.suspects[0]}",
        "look for a native crash or a lack of memory in the worker's log; if the event is the "
        "cause, it becomes a dead letter",
    )


def _backlog_problems(status: SubscriberStatus) -> Iterator[Problem]:
    if status.failed and status.blocked:
        first = status.blocked[0]
        letters = counted(status.failed, "dead letter")
        # Nothing waits for a cron tick, a job without a key or an unordered event.
        is_blocking = any(blocked.waiting for blocked in status.blocked)
        effect = "; until then, later events of the same aggregate wait" if is_blocking else ""
        yield RunningState(
            f"{_subject(status)} has {letters}, such as {first.message_id}: {first.error}",
            f"fix the cause and run `pragmatic-ddd replay --subscriber {_arguments(status)} "
            f"--all`, or skip those that it should never handle{effect}",
            skipped_with="dead-letters",
        )
    if status.keeps_failing:
        yield RunningState(
            f"{_subject(status)} has failed {status.consecutive_failures} times in a row, and "
            "cron or latest_only replaces each failing event with a later one",
            "fix the cause, which `pragmatic-ddd list --subscriber "
            f"{_arguments(status)} --status skipped` shows; the next success ends this warning",
        )
    if status.read_model is not None and status.read_model.is_stalled:
        yield RunningState(
            f"{_subject(status)} is paused, and {status.build_progress}",
            "fix the cause of that error, and a worker will retry the load. To cancel a rebuild "
            f"that has changed nothing, run `pragmatic-ddd subscribers resume {_arguments(status)}`"
            if status.read_model.error
            else "start a worker that declares it with read_model and can receive events",
        )
    elif status.pause_error:
        yield RunningState(
            f"{_subject(status)} is paused by an error: {status.pause_error}",
            "fix the cause of that error, and the subscriber will resume",
        )
    elif status.paused:
        yield RunningState(
            f"{_subject(status)} is paused by an operator",
            f"run `pragmatic-ddd subscribers resume {_arguments(status)}`",
        )
    elif status.is_stalled:
        yield RunningState(
            f"{_subject(status)} has due events and a worker, but nothing has succeeded for "
            f"{STALLED_AFTER.total_seconds():.0f} s",
            "find out why its workers restart or its calls fail, for example a lack of memory or "
            "a failing liveness probe",
        )
    elif status.oldest_pending_age > _OLD_BACKLOG and status.state == "active":
        yield RunningState(
            f"{_subject(status)} has {counted(status.pending, 'pending event')}, and the oldest "
            f"has waited for {status.oldest_pending_age.total_seconds():.0f} s",
            "it waits for its rate limit, so more workers would not help: raise the limit"
            if status.is_throttled
            else "see what blocks it or its dependencies with `pragmatic-ddd status`; if it is "
            "only busy, raise its concurrency or batch_size, or add processes",
        )


def _unserved(status: SubscriberStatus, event_type: str | None) -> tuple[str, str]:
    """Return the problem and its fix."""
    if event_type is None:
        detail = f", which has {counted(status.pending + status.failed, 'unfinished event')}"
        if status.in_outbox:
            detail += f", and {status.in_outbox} more in the outbox"
        option = ""
    else:
        detail = f" for {event_type}, so each such event blocks its aggregate"
        option = f" --event-type {shlex.quote(event_type)}"
    fix = (
        "start a consuming process of that group, which may be another service's; if the "
        "subscriber or its group was renamed, run doctor with --app for the command that keeps its "
        "events; if the subscription has left the code, drop its unhandled events with "
        f"`pragmatic-ddd subscribers remove {_arguments(status)}{option}`"
    )
    return f"no process serves {_subject(status)}{detail}", fix


def _subject(status: SubscriberStatus) -> str:
    return f"subscriber {status.name} of group {status.group}"


def _arguments(status: SubscriberStatus) -> str:
    return shlex.join([status.name, "--group", status.group])
