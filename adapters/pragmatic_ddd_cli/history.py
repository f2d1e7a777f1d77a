"""The ``history`` commands. Their docstrings are the help text."""

import contextlib
import functools
from collections.abc import Iterator
from typing import Annotated

import attrs
import typer

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_cli import known_names, options, timer_views
from pragmatic_ddd_cli.scope import scope_of
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import (
    INTERRUPTED,
    USAGE_ERROR,
    CommandError,
    confirm,
    login_name,
    print_json,
    print_line,
    print_remark,
    print_table,
)
from pragmatic_ddd_sqlalchemy.operations import ErasureReport, HistoryOperations, TimelineEvent
from pragmatic_ddd_sqlalchemy.operations.history.id_search import PARTIAL_SEARCH
from pragmatic_ddd_sqlalchemy.operations.history.timeline import is_timeout

cli = typer.Typer(help="Show the events of an id, or erase an aggregate's.", rich_markup_mode=None)

AggregateType = Annotated[str, typer.Argument(metavar="AGGREGATE_TYPE")]
AggregateId = Annotated[str, typer.Argument(metavar="AGGREGATE_ID")]

_INCOMPLETE = "the erasure may be incomplete, so run the command again"


@cli.command()
def show(
    first: Annotated[str, typer.Argument(metavar="TYPE_OR_ID")],
    second: Annotated[str | None, typer.Argument(metavar="[ID]")] = None,
    *,
    limit: options.Limit = 50,
    offset: Annotated[int, typer.Option(min=0, help="Leave out this many newest events.")] = 0,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Show an id's events, their deliveries, its timers and its sagas.

    With only an id, it shows everything that has this aggregate id or key: own and received events,
    jobs, timers and saga timeouts. It adds the jobs that have the id in a field whose name ends in
    `_id`. It reads all unfinished work, but only about 100,000 of each table's newest
    finished rows, and the older ones that an index leads to. A remark says if it has reached a
    limit.

    With a type before the id, it shows all rows of that one aggregate. Without an index on
    `aggregate_id`, it then scans the outbox. For a saga, pass its name and key. For a renamed
    aggregate, run the command once for each name. For received messages without an aggregate type,
    pass an empty string.

    It includes the archive, and exits with 1 if it finds nothing. An event is shown as `DELIVERED`
    if it has deliveries, but no row in the outbox or the archive: it came from another service, or
    its row was purged. A saga's timeout is `FIRED`.

    --json adds the payloads. Its result has `events`, `timers`, `cancelled_timers`, `sagas`,
    `total`, `next_offset` and `is_partial`. The last is true if the search has reached a limit, or
    if MySQL has hidden the `durable_…` tables from the user.
    """
    aggregate_type = None if second is None else first
    aggregate_id = first if second is None else second
    with opened(app, database, table) as target, _checking_arguments():
        history = HistoryOperations(target.subscribers(group))
        timeline = history.timeline(aggregate_type, aggregate_id, limit=limit, offset=offset)
        if timeline.is_partial:
            print_remark(PARTIAL_SEARCH)
        if scope_of(target).is_denied:  # MySQL hides those tables, so the search has not failed
            target.mention_unreadable_tables()
            timeline = attrs.evolve(timeline, is_partial=True)
        if timeline.is_empty:
            raise _not_found(target, aggregate_type, aggregate_id)
        timers = timeline.timers + timeline.cancelled_timers
        outcomes = {} if as_json else timer_views.outcomes_of(timers, target.jobs(group))
    if as_json:
        print_json(attrs.asdict(timeline))
        return
    groups = {delivery.group for event in timeline.events for delivery in event.deliveries}
    print_table(
        ["TIME", "EVENT / SUBSCRIBER", "STATUS", "VERSION", "MESSAGE ID", "NOTE"],
        [row for event in timeline.events for row in _rows_of(event, has_groups=len(groups) > 1)],
    )
    if timers:
        print_line()
        timer_views.print_timers(timers, outcomes)
    if timeline.sagas:
        print_line()
        print_table(["SAGA", "KEY", "STATUS"], [attrs.astuple(saga) for saga in timeline.sagas])
        print_remark("for a saga's state, run `pragmatic-ddd sagas show SAGA KEY`")
    if timeline.next_offset is not None:
        print_remark(f"{timeline.total} events; older ones: --offset {timeline.next_offset}")


@cli.command()
def erase(
    aggregate_type: AggregateType,
    aggregate_id: AggregateId,
    *,
    reason: Annotated[str, typer.Option(help="Stored in the rows, so leave out personal data.")],
    by: Annotated[str | None, typer.Option(help="The operator. Default: your login name.")] = None,
    discard_unfinished: Annotated[
        bool,
        typer.Option(
            "--discard-unfinished", help="Skip unsent and unhandled events, and delete timers."
        ),
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Permanently remove an aggregate's payloads, headers and errors.

    Without an index on `aggregate_id`, it scans the outbox. It does not reach brokers, logs,
    backups or your own tables.

    It takes a type and an id, as `history show` does. If it is interrupted, run it again. The JSON
    result has `rows` by table, `unfinished`, `not_erased`, `is_known`, `aggregate_id` and
    `dry_run`.

    Erased rows of the outbox and the archive become `SKIPPED`, and neither `resend` nor `replay`
    sends them. The database may keep old row versions on disk until it reuses the space.

    With --discard-unfinished, an unsent event is never sent, a running handler is stopped as by
    `skip`, and a saga keeps its status but loses its timeouts. If a process is sending an event,
    the command waits up to 10 seconds for the result, and then fails. A CDC connector still sends
    an unconfirmed event from the database's log.

    The database user needs SELECT and UPDATE on the outbox, the archive and the `durable_…` tables,
    DELETE on `durable_timer`, `durable_cancellation` and `durable_queue`, and INSERT on the last.
    On MySQL and MariaDB, a user without grants on the `durable_…` tables can erase only in an
    outbox that is wired by hand, and needs SELECT on `outbox_destination`.
    """
    with opened(app, database, table) as target, _checking_arguments():
        history = HistoryOperations(target.subscribers(group))
        if target.app is not None:  # MySQL hides a table without a grant, which would be left out
            target.require(*target.subscribers().tables)
            history = target.app.history if group is None else history
        run = functools.partial(
            history.erase,
            aggregate_type,
            by=login_name() if by is None else by,
            reason=reason,
            discard_unfinished=discard_unfinished,
        )
        report = run(aggregate_id, dry_run=True)
        if not report.is_known:
            raise _not_found(target, aggregate_type, aggregate_id)
        if not dry_run:
            if not yes:
                _confirm(report, f"{aggregate_type} {report.aggregate_id!r}")
            try:
                report = run(report.aggregate_id)
            except KeyboardInterrupt:
                raise CommandError(f"interrupted; {_INCOMPLETE}", INTERRUPTED) from None
            except InfrastructureError as error:
                raise CommandError(f"{error}; {_INCOMPLETE}") from error
    if as_json:
        print_json(attrs.asdict(report) | {"dry_run": dry_run})
    else:
        _print_report(report, dry_run=dry_run)


def _confirm(report: ErasureReport, aggregate: str) -> None:
    for work in report.unfinished:
        print_remark(f"this discards {work}")
    confirm(f"Erase {_counted(sum(report.rows.values()))} of {aggregate}? This cannot be undone.")


def _print_report(report: ErasureReport, *, dry_run: bool) -> None:
    for table, count in report.rows.items():
        print_line(f"{'would erase' if dry_run else 'erased'} {_counted(count)} in {table}")
    for work in report.unfinished:
        print_line(f"{'would discard' if dry_run else 'discarded'} {work}")
    print_line("not erased:")
    for place in report.not_erased:
        print_line(f"  {place}")


def _counted(rows: int) -> str:
    return "1 row" if rows == 1 else f"{rows} rows"


def _rows_of(event: TimelineEvent, *, has_groups: bool) -> Iterator[list[object]]:
    status = str(event.status or ("FIRED" if is_timeout(event) else "DELIVERED"))
    if event.is_erased:
        status = "ERASED"
    elif event.is_unconfirmed:
        status = "UNCONFIRMED"
    if event.location == "archive":
        status += " (archived)"
    identity = [event.aggregate_version, event.message_id]
    yield [event.created_at, event.event_type, status, *identity, event.last_error or ""]
    for delivery in event.deliveries:
        name = f"{delivery.subscriber} of {delivery.group}" if has_groups else delivery.subscriber
        failures = f"failures: {delivery.failures}" if delivery.failures else ""
        note = delivery.last_error or delivery.ignored or failures
        yield [delivery.status_at, f"  {name}", delivery.status, "", "", note]


def _not_found(target: Target, aggregate_type: str | None, aggregate_id: str) -> CommandError:
    if aggregate_type is None:
        return CommandError(
            f"no event, job, timer or saga has the id {short_repr(aggregate_id)}: it must match "
            "exactly, or the rows have been purged"
        )
    problem = (
        f"no event or timer has the aggregate type {short_repr(aggregate_type)} and the id "
        f"{short_repr(aggregate_id)}: both must match exactly, as `pragmatic-ddd list` shows them "
        "(for another service's events, with --subscriber NAME), or the rows have been purged"
    )
    names = known_names.aggregate_types(target)
    if aggregate_type not in names and (listed := ", ".join(sorted(names - {""}))):
        problem += f"; known aggregate types: {listed}"
    return CommandError(problem)


@contextlib.contextmanager
def _checking_arguments() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise CommandError(str(error), USAGE_ERROR) from None
