"""The ``cancel`` command."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

import typer

from pragmatic_ddd_cli import known_names, options
from pragmatic_ddd_cli.changes import Advance, BulkChange, Cutoff, check_selection, counted
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import FAILURE, SUCCESS, USAGE_ERROR, CommandError, print_remark
from pragmatic_ddd_sqlalchemy.operations import CancelReport, NotCancelled

_LISTED_IDS = 3
_ONCE_STORED = "pause the subscriber, and cancel again once it has stored them"
_ADVICE = {
    NotCancelled.RUNNING: "to end a call, run `pragmatic-ddd skip --subscriber NAME ID`",
    NotCancelled.PUBLISHING: "cancel again",
    NotCancelled.IN_BROKER: "cancel them in that service",
    NotCancelled.CONNECTOR: _ONCE_STORED,
    NotCancelled.SHARED: f"omit --subscriber to cancel them for all, or {_ONCE_STORED}",
}
_TICKS_NEED_APP = "the tick of a cron job is recognized only with --app"


def cancel(
    message_ids: options.MessageIds = None,
    *,
    subscriber: Annotated[
        str | None, typer.Option(metavar="NAME", help="Cancel only for this subscriber.")
    ] = None,
    group: options.Group = None,
    reason: options.Reason,
    by: options.By = None,
    select_all: Annotated[bool, typer.Option("--all", help="Select every waiting job.")] = False,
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
    """Drop scheduled, waiting and failed jobs.

    It takes ids or a filter, and works with or without a worker. It leaves running jobs, domain
    events and cron schedules alone. It lists the number of jobs under each name, and asks for
    confirmation even if you name ids.

    It exits with 1 if a selected job was not cancelled, an id is not a waiting job, or --type
    selects domain events. With --app, the name of a domain event is a usage error. The JSON result
    adds `message_ids`, the selected jobs, and `in_doubt`, those with an unconfirmed attempt. `left`
    maps each selected job that was not cancelled to its reason. `ignored` maps other ids to
    `finished`, `already_cancelled`, `not_found`, `domain_event` or `schedule`. `selected` and
    `undeclared` map names to the numbers of jobs that were selected and left out.

    Which jobs are selected

    With --app, --type includes the job's aliases. An alias, or a name that is no longer declared,
    selects only itself. Other filters and --all select only the jobs that the application declares,
    and count the rest.

    With --database, or the --group of another service, --type selects only that name. Other filters
    and --all then select the jobs of every service in the outbox.

    --since and --until refer to the job's timer or outbox row, not to the time at which it reached
    a subscriber.

    A filter does not select a command that was already sent to another service. Cancel it there.

    Without --app, a message counts as a job if it has no version, and its name is also its
    aggregate type. Pass --app if an unversioned aggregate has the name of one of its events, or
    while `outbox.mode` is `switching`.

    What happens to a job

    A job's timer is cancelled, and `show` finds the job with the reason for `durable.retention`.
    Its delivery to a subscriber becomes `SKIPPED` permanently, and `resend` does not repeat it.

    A job's outbox row becomes `SKIPPED`. `replay --out-of-order` requeues it only by its id.
    Without --app, a cron tick looks like a recurring event, which a filter selects.

    If a relay holds the job, the command follows it into its deliveries, or cancels it when the
    lease expires. It waits for at most 75 seconds. If the job is claimed by a worker, waits
    for change data capture, or is needed by another subscriber, the command tries again, until none
    of these jobs has moved for 3 seconds. It never ends a call.

    A failed or interrupted attempt to publish may have reached the broker, or may still finish. The
    command cancels such a job and warns that it may still run.

    --subscriber knows only the other subscribers in this database. Cancelling an outbox row
    also withholds it from all others.
    """
    actor = options.checked_operator(by, reason)
    if group is not None and subscriber is None:
        raise CommandError("--group needs --subscriber NAME", USAGE_ERROR)
    change = BulkChange("cancel", "cancelled", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        keys = event_type, aggregate_type, aggregate_id, error
        where = options.filter_of(target.operations.database_time, keys, since, until, deletes=True)
        check_selection("cancel", message_ids, where, select_all=select_all)
        tables = target.subscribers().tables
        target.require(*tables.of_subscribers, tables.timers)
        cancellation = target.jobs(group)._cancellation(subscriber)  # noqa: SLF001
        try:
            report = cancellation.select(message_ids or where)
        except ValueError as problem:
            raise CommandError(str(problem), USAGE_ERROR) from None
        advice = _ADVICE | ({} if target.app else {NotCancelled.DOMAIN_EVENT: _TICKS_NEED_APP})
        has_event = NotCancelled.DOMAIN_EVENT in report.ignored.values()
        is_refused = bool(report.ignored) if message_ids else has_event and event_type is not None
        _print_reasons("error: ignored" if is_refused else "ignored", report.ignored, advice)
        _print_reasons("out of reach at present", report.left, advice if dry_run else {})
        if not (report.matched or report.ignored):
            known_names.mention_for_messages(where, target, target.operations)
        if report.undeclared:
            print_remark(
                f"not included: {_by_name(report.undeclared)}, which the application does "
                "not declare; to cancel such jobs, pass --type NAME"
            )
        if cancellation.selected:
            print_remark(f"selected: {_by_name(cancellation.selected)}")
        details = _as_json(report)
        details["selected"] = cancellation.selected

        def run(advance: Advance) -> int:
            nonlocal report
            report = cancellation.run(by=actor, reason=reason, on_progress=advance)
            details.update(_as_json(report))
            return len(report.cancelled)

        change.run(
            len(report.matched),
            lambda count: counted(count, "job") + (f" of {subscriber}" if subscriber else ""),
            run,
            details=details,
            cutoff=Cutoff("stored", where.since, where.until),
            releases_dependents=subscriber is not None,
        )
    if dry_run:
        return FAILURE if is_refused else SUCCESS
    _print_reasons("error: not cancelled", report.left, advice)
    if report.in_doubt:
        print_remark(
            f"warning: an earlier attempt to publish {_listed(list(report.in_doubt))} was not "
            "confirmed; if it has succeeded, the job still runs"
        )
    return FAILURE if is_refused or report.left else SUCCESS


def _as_json(report: CancelReport) -> dict[str, object]:
    return {
        "message_ids": report.matched,
        "left": report.left,
        "ignored": report.ignored,
        "in_doubt": report.in_doubt,
        "undeclared": report.undeclared,
    }


def _print_reasons(
    label: str, reasons: Mapping[str, NotCancelled], advice: Mapping[NotCancelled, str]
) -> None:
    by_reason = defaultdict(list)
    for message_id, reason in reasons.items():
        by_reason[reason].append(message_id)
    for reason, ids in by_reason.items():
        fix = f"; {advice[reason]}" if reason in advice else ""
        print_remark(f"{label}: {_listed(ids)}: {reason.description}{fix}")


def _by_name(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))


def _listed(ids: list[str]) -> str:
    shown = ", ".join(ids[:_LISTED_IDS])
    return shown if len(ids) <= _LISTED_IDS else f"{shown} and {len(ids) - _LISTED_IDS} more"
