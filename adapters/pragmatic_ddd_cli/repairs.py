"""The ``replay`` and ``skip`` commands."""

import contextlib
import functools
import shlex
from collections.abc import Iterable, Sequence
from typing import Annotated

import typer

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli import known_names, options
from pragmatic_ddd_cli.changes import (
    Advance,
    BulkChange,
    Cutoff,
    check_selection,
    counted,
    report_ignored,
)
from pragmatic_ddd_cli.scope import Scope, check_one_service, scope_of
from pragmatic_ddd_cli.selection import Selection, of_owner, select_by_filter, select_by_id
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import FAILURE, USAGE_ERROR, CommandError, print_remark
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING, UNFINISHED
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, MessageFilter, OutboxOperations

_DEAD_LETTER = "dead letter"


def replay(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    only_outbox: options.Outbox = False,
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
    """Requeue dead letters, by id or by filter.

    It takes message ids, filters or --all, and covers the outbox and all subscribers. An
    event that has failed in two subscribers is two dead letters. Messages that fail after it has
    counted are left alone. For the dead letters on a broker, use `dead-letters redrive`.

    In the outbox, `replay --out-of-order` also selects `SKIPPED` messages, although their
    successors may have been sent. A filter or --all leaves out the jobs that were skipped or
    cancelled, and reports their number (`skipped_jobs` in JSON): replay such a job by its id. Only
    --app recognizes the tick of a cron job as a job.

    If an id is unknown or not a dead letter, the command changes the others, reports it and exits
    with 1. The JSON result adds `ignored`, which maps each such id to the reason, and
    `message_ids`, with an id for each selected row. `subscribers` has `subscriber`, `group` and
    `message_ids` for each subscriber that has any of them.

    It also takes the id of a message that waits for a retry, unless a process has claimed it. That
    makes the message due now, and does not reset its attempts. To include such messages in a filter
    or in --all, add --retrying.

    With --subscriber, the JSON result adds `group`. Replayed events wait while the subscriber is
    paused.
    """
    if out_of_order and subscriber is not None:
        problem = "--out-of-order applies only to the outbox: a subscriber's skip is permanent"
        raise CommandError(problem, USAGE_ERROR)
    change = BulkChange(
        "replay",
        "replayed",
        dry_run=dry_run,
        is_confirmed=yes or bool(message_ids),
        as_json=as_json,
    )
    with opened(app, database, table) as target:
        outbox, keys = target.operations, (event_type, aggregate_type, aggregate_id, error)
        where = options.filter_of(outbox.database_time, keys, since, until)
        scope = scope_of(target, subscriber, group, only_outbox=only_outbox)
        check_selection("replay", message_ids, where, select_all=select_all)
        if message_ids:
            selection = select_by_id(
                scope, message_ids, include_skipped=out_of_order, statuses=BLOCKING
            )
        else:
            selection = select_by_filter(
                scope, where, include_skipped=out_of_order, include_retrying=retrying
            )
            _mention_retries(selection, scope, where, "to make retries due now, add --retrying")
        if subscriber is None:
            groups = [owner.group for owner in selection.subscribers] if group is None else [group]
            check_one_service(target, groups)
        _explain(selection, where, target, scope)
        owners = {
            owner: target.subscribers(owner.group).named(owner.name)
            for owner in selection.subscribers
        }
        _mention_pauses(owners.values())
        if len(parts := selection.parts()) > 1:
            print_remark(f"selected: {', '.join(parts)}")
        takes_retries = retrying or bool(message_ids)
        left_unchanged = 0

        def requeue(advance: Advance) -> int:
            nonlocal left_unchanged
            changed = outbox.replay(
                selection.outbox,
                out_of_order=out_of_order,
                retrying=takes_retries,
                on_progress=advance,
            )
            for owner, ids in selection.subscribers.items():
                count = owners[owner].replay(ids, on_progress=advance)
                changed += count
                left_unchanged += len(ids) - count
            return changed

        noun = _noun(selection, scope, by_id=bool(message_ids), retrying=retrying)
        if out_of_order and noun == _DEAD_LETTER:
            noun = "FAILED or SKIPPED message"
        details = _details(selection, scope)
        if out_of_order:
            details["skipped_jobs"] = selection.skipped_jobs
        change.run(
            len(selection.message_ids),
            functools.partial(selection.describe, noun=noun),
            requeue,
            details=details,
            cutoff=Cutoff("stored", where.since, where.until),
        )
    code = report_ignored("message", selection.ignored)
    if message_ids and left_unchanged:
        raise CommandError(
            f"{left_unchanged} of these events are being handled or have just finished: "
            "try again, if necessary after `pragmatic-ddd subscribers pause`"
        )
    return code


def skip(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    only_outbox: options.Outbox = False,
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
    """Abandon dead letters to unblock their aggregates.

    It takes message ids, filters or --all, and reports its result as `replay` does. It stores the
    reason and the operator in each row. Skipping an event leaves a gap for a watermark inbox.
    An id also selects a message that waits for a retry, unless a relay is sending it.

    A subscriber's skip is permanent, so it needs --subscriber. Subscribers that depend on this one
    then handle the event. Without --subscriber, the command skips only what it selects in the
    outbox. If subscribers have matching events, it names them and exits with 1, also in a dry run.
    The JSON result lists those in `needs_subscriber`, in the form of `subscribers`.

    Skip a pending or running event

    `skip --subscriber NAME MESSAGE_ID` takes any unfinished event. Filters and --all take only dead
    letters, and report the number of waiting jobs that match. In Python, `skip(ids, ...,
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
    change = BulkChange(
        "skip", "skipped", dry_run=dry_run, is_confirmed=yes or bool(message_ids), as_json=as_json
    )
    with opened(app, database, table) as target:
        keys = event_type, aggregate_type, aggregate_id, error
        where = options.filter_of(target.operations.database_time, keys, since, until, deletes=True)
        scope = scope_of(target, subscriber, group, only_outbox=only_outbox)
        if subscriber is None and group is not None:
            check_one_service(target, [group])
        source = scope.source
        check_selection("skip", message_ids, where, select_all=select_all)
        if message_ids:
            selection = select_by_id(scope, message_ids, include_skipped=False, statuses=UNFINISHED)
        else:
            selection = select_by_filter(
                scope, where, include_skipped=False, include_retrying=False
            )
            _mention_retries(selection, scope, where, "to skip one, pass its id")
            _mention_waiting_jobs(target, source, where)
        _explain(selection, where, target, scope)
        left_out = Selection()
        if subscriber is None:
            left_out.subscribers, selection.subscribers = selection.subscribers, {}
        ids = selection.message_ids

        def abandon(advance: Advance) -> int:
            if isinstance(source, OutboxOperations):
                return source.skip(
                    ids, by=actor, reason=reason, retrying=bool(message_ids), on_progress=advance
                )
            running = source._running(ids) if message_ids else []  # noqa: SLF001
            count = source.skip(
                ids, by=actor, reason=reason, only_failed=not message_ids, on_progress=advance
            )
            _mention_ended_calls(source, running)
            return count

        noun = _noun(selection, scope, by_id=bool(message_ids), retrying=False)
        changed = change.run(
            len(ids),
            functools.partial(selection.describe, noun=noun),
            abandon,
            details=_details(selection, scope) | {"needs_subscriber": _by_subscriber(left_out)},
            cutoff=Cutoff("stored", where.since, where.until),
            releases_dependents=subscriber is not None,
        )
    code = report_ignored("message", selection.ignored)
    for owner, others in left_out.subscribers.items():
        words = ["--subscriber", owner.name]
        if target.app is None or group is not None:
            words += ["--group", owner.group]
        print_remark(
            f"error: did not skip {counted(len(others), 'event' if message_ids else _DEAD_LETTER)} "
            f"{of_owner(owner)}, because that cannot be undone: pass {shlex.join(words)}"
        )
    if subscriber is not None and message_ids and changed < len(ids) and not dry_run:
        raise CommandError(
            f"{len(ids) - changed} of these events finished first, and were not changed"
        )
    return FAILURE if left_out.subscribers else code


def _explain(selection: Selection, where: MessageFilter, target: Target, scope: Scope) -> None:
    """Say what the selection lacks, or why it may be empty."""
    if scope.is_denied:
        print_remark("warning: this user may not read the tables of subscribers")
    if selection.skipped_jobs:
        print_remark(
            f"not included: {counted(selection.skipped_jobs, 'cancelled or skipped job')}; to "
            "replay one, pass its id, which `pragmatic-ddd list --status SKIPPED` shows"
        )
    elif not selection.message_ids:
        known_names.mention_for_messages(where, target, scope.source)


def _mention_retries(selection: Selection, scope: Scope, where: MessageFilter, advice: str) -> None:
    """Count the retries that match a filter which has selected nothing."""
    if selection.message_ids:
        return
    retries = select_by_filter(scope, where, include_skipped=False, include_retrying=True)
    if count := len(retries.message_ids):
        print_remark(f"not included: {retries.describe(count, 'retrying message')}; {advice}")


def _mention_pauses(subscribers: Iterable[DeliveryOperations]) -> None:
    for subscriber in subscribers:
        if subscriber.is_paused_by_operator():
            print_remark(
                f"subscriber {subscriber.name} is paused by an operator: replayed events wait for "
                "`pragmatic-ddd subscribers resume`"
            )


def _noun(selection: Selection, scope: Scope, *, by_id: bool, retrying: bool) -> str:
    """Return the word for the selected rows, which ids and --retrying extend to other states."""
    if scope.outbox is None or selection.subscribers:
        return "event" if by_id or retrying else _DEAD_LETTER
    has_retries = retrying or (by_id and scope.outbox._retries_among(selection.outbox))  # noqa: SLF001
    return "message" if has_retries else _DEAD_LETTER


def _details(selection: Selection, scope: Scope) -> dict[str, object]:
    source = scope.source
    return {
        **({"group": source.group} if isinstance(source, DeliveryOperations) else {}),
        "message_ids": selection.message_ids,
        "subscribers": _by_subscriber(selection),
        "ignored": selection.ignored,
    }


def _by_subscriber(selection: Selection) -> list[dict[str, object]]:
    return [
        {"subscriber": owner.name, "group": owner.group, "message_ids": ids}
        for owner, ids in selection.subscribers.items()
    ]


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
                "letters; to drop one that must not run, run `pragmatic-ddd cancel ID --reason ...`"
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
