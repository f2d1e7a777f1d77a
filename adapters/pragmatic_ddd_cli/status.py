"""The ``status`` command."""

import functools
from collections.abc import Callable
from typing import Annotated, TypeVar

import typer

from pragmatic_ddd.application.outbox.destination.state import OutboxState
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_app.status_problems import find_problems
from pragmatic_ddd_cli import (
    options,
    views,
)
from pragmatic_ddd_cli.advice import with_target
from pragmatic_ddd_cli.targets import (
    opened,
)
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    SUCCESS,
    CommandError,
    print_json,
    print_line,
    print_remark,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.errors import is_permission_error
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow

T = TypeVar("T")


def status(
    *,
    limit: options.Limit = 20,
    check: Annotated[
        bool, typer.Option("--check", help="Exit with 1 if an event, subscriber or timer is stuck.")
    ] = False,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Show the backlog, and what is blocked and why."""
    with opened(app, database, table) as target:
        report = target.operations.status(limit=limit)
        destination = _destination(target.operations.store)
        of_group = functools.partial(target.subscribers(group).status, limit=limit)
        durable = _if_permitted("durable subscribers", of_group, is_required=check)
        backlog = _if_permitted("timers", target.timers.backlog, is_required=check)
        summaries = _if_permitted("sagas", target.sagas(group).summary, is_required=False)
        if durable is not None and target.is_durable:
            tables = target.subscribers().tables
            target.require(*tables.of_subscribers, tables.timers)  # durable_saga may need no grant
        mismatches = None
        if target.app is not None and group in (None, target.app.subscribers.group):
            mismatches = target.app.compare_stored_work()
    if group is not None and not durable:
        raise CommandError(f"found no durable subscriber in group {group!r}")
    is_stranded = any(mismatch.is_stranded for mismatch in mismatches or ())
    problems = find_problems(report, durable or (), backlog, has_stranded_work=is_stranded)
    if as_json:
        items = None if durable is None else list(map(views.subscriber_json, durable))
        others = {
            "destination": destination,
            "subscribers": items,
            "timers": backlog and views.with_seconds(backlog),
            "sagas": None if summaries is None else list(map(views.with_seconds, summaries)),
            "mismatches": None
            if mismatches is None
            else list(map(views.mismatch_json, mismatches)),
            "problems": list(map(views.problem_json, problems)),
        }
        print_json(views.status_json(report) | others)
    else:
        if durable:
            print_line("Outbox")
        views.print_status(report, destination)
        if report.unconfirmed:
            advice = "for the unconfirmed events, see `pragmatic-ddd cdc status`"
            print_remark(with_target(advice, app))
        if durable:
            views.print_subscribers(durable)
        else:
            advice = (
                "consumers are not included: if you use a broker, "
                "see `pragmatic-ddd dead-letters list`"
            )
            print_remark(with_target(advice, app))
        views.print_timer_status(backlog, summaries or ())
        views.print_mismatches(mismatches or (), app)
        views.print_problems(problems, app)
    return FAILURE if check and any(problem.fails_check for problem in problems) else SUCCESS


def _destination(store: SqlAlchemyOutboxStore) -> str | None:
    states: list[OutboxState] = []
    store.inspect(lambda connection: states.append(DestinationRow(store.table).read(connection)))
    record = states[0].record
    return None if record is None else record.present


def _if_permitted(subject: str, read: Callable[[], T], *, is_required: bool) -> T | None:
    try:
        return read()
    except OutboxStoreError as error:
        if is_required or not is_permission_error(error):  # they may be another service's tables
            raise
        print_remark(f"warning: this user may not read the tables of {subject}")
        return None
