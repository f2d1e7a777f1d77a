"""The ``replay`` and ``skip`` commands."""

import contextlib
import functools
from collections.abc import Sequence
from typing import Annotated

import typer

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli import known_names, options
from pragmatic_ddd_cli.changes import Advance, BulkChange, check_selection, counted
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError, print_remark
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, MessageFilter, OutboxOperations


def replay(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    select_all: options.All = False,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: options.Since = None,
    until: options.Until = None,
    retrying: Annotated[
        bool, typer.Option("--retrying", help="Also make the waiting retries due now.")
    ] = False,
    out_of_order: Annotated[
        bool,
        typer.Option(
            "--out-of-order",
            help="Also replay skipped events, whose successors may be sent. A job needs its id.",
        ),
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Requeue FAILED messages, by id or by filter.

    It takes message ids, filters or --all. Messages that fail after it has counted are left alone.

    In the outbox, `replay --out-of-order` also selects `SKIPPED` messages, although their
    successors may have been sent. A filter or --all leaves out the jobs that were skipped or
    cancelled, and reports their number (`skipped_jobs` in JSON): replay such a job by its id. Only
    --app recognizes the tick of a cron job as a job.

    If an id is unknown or not a dead letter, the command changes the others, reports it and exits
    with 1. The JSON result adds `message_ids`, the selected messages, and `ignored`, which maps
    each such id to the reason.

    It also takes the id of a message that waits for a retry, unless a process has claimed it. That
    makes the message due now, and does not reset its attempts. To include such messages in a filter
    or in --all, add --retrying.

    With --subscriber, the JSON result adds `group`. Replayed events wait while the subscriber is
    paused.
    """
    if out_of_order and subscriber is not None:
        problem = "--out-of-order applies only to the outbox: a subscriber's skip is permanent"
        raise CommandError(problem, USAGE_ERROR)
    change = BulkChange("replay", "replayed", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        operations, keys = target.operations, (event_type, aggregate_type, aggregate_id, error)
        where = options.filter_of(operations.database_time, keys, since, until)
        source = target.messages(subscriber, group)
        on_no_match = functools.partial(known_names.mention_for_messages, where, target, source)
        if isinstance(source, DeliveryOperations):
            if source.is_paused_by_operator():
                print_remark(
                    f"subscriber {source.name} is paused by an operator: replayed events wait for "
                    "`pragmatic-ddd subscribers resume`"
                )
            return change.on_deliveries(
                source,
                lambda ids, done: source.replay(ids, on_progress=done),
                message_ids=message_ids,
                where=where,
                select_all=select_all,
                on_no_match=on_no_match,
                include_retrying=retrying,
            )
        return change.on_dead_letters(
            operations,
            lambda ids, done: operations.replay(
                ids,
                out_of_order=out_of_order,
                retrying=retrying or bool(message_ids),
                on_progress=done,
            ),
            message_ids=message_ids,
            where=where,
            select_all=select_all,
            on_no_match=on_no_match,
            include_skipped=out_of_order,
            include_retrying=retrying,
        )


def skip(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    reason: options.Reason,
    by: options.By = None,
    select_all: options.All = False,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: options.Since = None,
    until: options.Until = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Abandon FAILED messages to unblock their aggregates.

    It takes message ids, filters or --all, and reports its result as `replay` does. It stores the
    reason and the operator in each row. Skipping an event leaves a gap for a watermark inbox.
    An id also selects a message that waits for a retry, unless a relay is sending it.

    With --subscriber, a skip is permanent. Subscribers that depend on this one then handle the
    event.

    Skip a pending or running event

    `skip --subscriber NAME MESSAGE_ID` takes any unfinished event. Filters and --all take only dead
    letters, and count the waiting jobs that they leave for `cancel`. In Python, `skip(ids, ...,
    only_failed=True)` leaves pending and running events alone.

    A waiting event is skipped at once, while an earlier event of its aggregate keeps running. An
    event that a dead process holds is skipped when the lease expires.

    For a running event, the command waits until the process renews its lease, about a third of
    `durable.lease` at most. The process cancels an `async def` handler, but a plain `def` handler
    keeps running until it returns. The worker then logs a warning, and `status` no longer shows the
    call. The handler's transaction is rolled back, but its other side effects may still happen. If
    the handler commits first, the event stays `DONE`, and the command reports that and exits with
    1.

    In a running batch, skipping the event that `status` shows ends the call. The other events run
    again without using an attempt.

    If the event is running in the open transaction of a frozen process, the command fails soon
    after the lease expires, and names the process if it is known. Pause the subscriber, stop the
    process, skip again, and resume. On SQLite, the command also fails while a handler holds the
    write lock. Stop the process that it names, and skip before you restart it.

    If the command fails or is interrupted while it waits, the process may still end the call. The
    event then runs again.
    """
    actor = options.checked_operator(by, reason)
    change = BulkChange("skip", "skipped", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        operations, keys = target.operations, (event_type, aggregate_type, aggregate_id, error)
        where = options.filter_of(operations.database_time, keys, since, until, deletes=True)
        source = target.messages(subscriber, group)
        on_no_match = functools.partial(known_names.mention_for_messages, where, target, source)
        check_selection("skip", message_ids, where, select_all=select_all)
        if not message_ids:
            _mention_waiting_jobs(target, source, where)
        if isinstance(source, DeliveryOperations):

            def skip_deliveries(ids: Sequence[str], advance: Advance) -> int:
                running = source._running(ids) if message_ids else []  # noqa: SLF001
                count = source.skip(
                    ids, by=actor, reason=reason, only_failed=not message_ids, on_progress=advance
                )
                _mention_ended_calls(source, running)
                return count

            return change.on_deliveries(
                source,
                skip_deliveries,
                message_ids=message_ids,
                where=where,
                select_all=select_all,
                on_no_match=on_no_match,
            )
        return change.on_dead_letters(
            operations,
            lambda ids, done: operations.skip(
                ids, by=actor, reason=reason, retrying=bool(message_ids), on_progress=done
            ),
            message_ids=message_ids,
            where=where,
            select_all=select_all,
            on_no_match=on_no_match,
        )


def _mention_waiting_jobs(
    target: Target, source: OutboxOperations | DeliveryOperations, where: MessageFilter
) -> None:
    """Count the jobs that match the filter of ``skip``, but are not dead letters."""
    with contextlib.suppress(OutboxStoreError):  # a remark must not fail the command
        if isinstance(source, DeliveryOperations):
            jobs = source._waiting_jobs(where)  # noqa: SLF001
        else:
            jobs = target.subscribers()._waiting_jobs(where)  # noqa: SLF001
        if count := (jobs.scheduled + jobs.unsent + jobs.stored).total():
            print_remark(
                f"not included: {counted(count, 'waiting job')}, because skip selects only dead "
                "letters; to drop waiting jobs, run `pragmatic-ddd cancel` with the same options"
            )


def _mention_ended_calls(subscriber: DeliveryOperations, running: Sequence[str]) -> None:
    for message_id in running:
        entry = subscriber.find(message_id)
        if entry is not None and entry.status is DeliveryStatus.SKIPPED:
            print_remark(
                f"warning: event {message_id} was running. An `async def` handler is cancelled, "
                "but a plain `def` handler keeps running until it returns. Its transaction is "
                "rolled back, but its other side effects still happen"
            )
