"""The ``timers`` commands. Their docstrings are the help text."""

import functools
from collections.abc import Callable, Sequence
from typing import Annotated

import attrs
import typer

from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_cli import known_names, options, timer_views
from pragmatic_ddd_cli.changes import BulkChange, report_ignored
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import (
    USAGE_ERROR,
    CommandError,
    print_fields,
    print_json,
    print_remark,
)
from pragmatic_ddd_sqlalchemy.operations import TimerFilter

cli = typer.Typer(help="List, fire or cancel scheduled events.", rich_markup_mode=None)

TimerIds = Annotated[list[str] | None, typer.Argument(metavar="[ID]...")]
Overdue = Annotated[bool, typer.Option("--overdue", help="Only those that should have fired.")]
Kind = Annotated[TimerKind | None, typer.Option(case_sensitive=False, help="Filter by kind.")]

_NOT_FOUND = (
    "was not found: it may have fired, or been replaced or cancelled. "
    "Pass a timer's id, not its name"
)
_EFFECTS = {
    ("fire", TimerKind.TIMEOUT): "a timeout still waits for the saga's earlier events",
    ("fire", TimerKind.RECURRING): "a RECURRING timer also keeps its schedule",
    ("fire", TimerKind.EARLY): "firing an EARLY timer dead-letters its event",
    ("cancel", TimerKind.RECURRING): "a RECURRING timer stops until a relay declares it again",
    ("cancel", TimerKind.EARLY): "cancelling an EARLY timer drops an event that waits for its saga",
}


@cli.command("list")
def list_timers(
    *,
    overdue: Overdue = False,
    kind: Kind = None,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    limit: options.Limit = 50,
    after: options.After = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """List timers in the order in which they fire.

    A `fired` timer waits for its saga. If the saga's handler has raised an error, the table says
    `retrying` or `failed` instead. It lists a delayed job as `JOB`, although its kind is `EVENT` in
    --kind and in JSON.

    Filtering by type or aggregate may scan the table, unless both aggregate options are given. The
    JSON result has `timers` and `next_after`. In Python, use `app.timers`.
    """
    where = _filter(kind, event_type, aggregate_type, aggregate_id, overdue=overdue)
    with opened(app, database, table) as target:
        target.require(target.subscribers().tables.timers)
        page = target.timers.search(where, limit=limit, after=after)
        if not page.entries:
            known_names.mention_for_timers(where, target)
        outcomes = {} if as_json else timer_views.outcomes_of(page.entries, target.jobs())
    if as_json:
        print_json({"timers": list(map(attrs.asdict, page.entries)), "next_after": page.next_after})
    elif not page.entries:
        print_remark("no timers match")
    else:
        timer_views.print_timers(page.entries, outcomes)
        if page.next_after is not None:
            print_remark(f"next page: --after {page.next_after}")


@cli.command()
def show(
    timer_id: Annotated[str, typer.Argument(metavar="ID")],
    *,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Show a timer with its headers and payload.

    For one that an operator has cancelled, `last_error` names the operator and the reason.
    """
    with opened(app, database, table) as target:
        target.require(target.subscribers().tables.timers)
        detail = target.timers.find(timer_id) or target.timers.find_cancelled(timer_id)
        if detail is None:
            raise CommandError(f"timer {timer_id} {_NOT_FOUND}")
        outcomes = {} if as_json else timer_views.outcomes_of([detail.entry], target.jobs())
    entry = timer_views.with_failure(detail.entry, outcomes.get(detail.entry.id))
    fields = attrs.asdict(entry) | {"payload": detail.payload}
    if as_json:
        print_json(fields | {"headers": dict(detail.headers)})
    else:
        print_fields(fields | {f"header {name}": value for name, value in detail.headers.items()})


@cli.command()
def fire(
    timer_ids: TimerIds = None,
    *,
    overdue: Overdue = False,
    kind: Kind = None,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Make timers due now, by id or by filter.

    A running process then fires them. The JSON result adds `ids` and `ignored`.
    """
    where = _filter(kind, event_type, aggregate_type, aggregate_id, overdue=overdue)
    _check_selection("fire", timer_ids, where)
    is_confirmed = yes or bool(timer_ids)
    bulk = BulkChange(
        "fire", "made due", dry_run=dry_run, is_confirmed=is_confirmed, as_json=as_json
    )
    with opened(app, database, table) as target:
        return _change(target, bulk, target.timers.fire, timer_ids or (), where)


@cli.command()
def cancel(
    timer_ids: TimerIds = None,
    *,
    overdue: Overdue = False,
    kind: Kind = None,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    reason: Annotated[str | None, typer.Option(help="Stored with each timer.")] = None,
    by: options.By = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Cancel timers, by id or by filter.

    For `durable.retention`, `timers show` and `history show` still find a cancelled timer, with the
    operator and the reason. A recurring timer stops only until a relay declares it again. The JSON
    result adds `ids` and `ignored`.
    """
    operator = options.checked_operator(by, "none" if reason is None else reason)
    where = _filter(kind, event_type, aggregate_type, aggregate_id, overdue=overdue)
    _check_selection("cancel", timer_ids, where)
    is_confirmed = yes or bool(timer_ids)
    bulk = BulkChange(
        "cancel", "cancelled", dry_run=dry_run, is_confirmed=is_confirmed, as_json=as_json
    )
    with opened(app, database, table) as target:
        apply = functools.partial(target.timers.cancel, by=operator, reason=reason)
        return _change(target, bulk, apply, timer_ids or (), where)


def _check_selection(verb: str, timer_ids: Sequence[str] | None, where: TimerFilter) -> None:
    if bool(timer_ids) == (where != TimerFilter()):
        raise CommandError(f"{verb} needs either ids, or a filter (such as --type)", USAGE_ERROR)


def _change(
    target: Target,
    bulk: BulkChange,
    apply: Callable[..., int],
    timer_ids: Sequence[str],
    where: TimerFilter,
) -> int:
    target.require(target.subscribers().tables.timers)
    timers = target.timers
    ignored = {}
    chosen = {} if timer_ids else timers.matching(where)
    for timer_id in timer_ids:
        if (found := timers.find(timer_id)) is None:
            cancelled = timers.find_cancelled(timer_id)
            note = cancelled and f"was already {cancelled.entry.last_error}"
            ignored[timer_id] = note or _NOT_FOUND
        elif bulk.verb == "fire" and found.entry.fire_at is None:
            ignored[timer_id] = "has fired, and waits for its saga: see `pragmatic-ddd sagas show`"
        else:
            chosen[timer_id] = found.entry.kind
    if not chosen:
        known_names.mention_for_timers(where, target)
    for key in sorted(_EFFECTS.keys() & {(bulk.verb, kind) for kind in chosen.values()}):
        print_remark(_EFFECTS[key])
    changed = bulk.run(
        len(chosen),
        "timer" if len(chosen) == 1 else "timers",
        lambda advance: apply(chosen, on_progress=advance),
        details={"ids": list(chosen), "ignored": ignored},
    )
    code = report_ignored("timer", ignored)
    if timer_ids and changed < len(chosen) and not bulk.dry_run:
        raise CommandError(f"{len(chosen) - changed} of these timers just fired or changed")
    return code


def _filter(kind: TimerKind | None, *keys: str | None, overdue: bool) -> TimerFilter:
    named = dict(zip(("event_type", "aggregate_type", "aggregate_id"), keys, strict=True))
    try:
        return TimerFilter(overdue=overdue, kind=kind, **named)
    except ValueError as problem:
        raise CommandError(f"invalid filter: {problem}", USAGE_ERROR) from None
