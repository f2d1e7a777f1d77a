"""The ``sagas`` commands. Their docstrings are the help text."""

from typing import Annotated

import typer

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.ports.timers import SagaStatus
from pragmatic_ddd_cli import options, timer_views, views
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import (
    CommandError,
    print_json,
    print_line,
    print_remark,
    print_table,
)
from pragmatic_ddd_sqlalchemy.operations import SagaDetail, SagaOperations

cli = typer.Typer(help="List and inspect saga instances.", rich_markup_mode=None)


@cli.command("list")
def list_sagas(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]")] = None,
    *,
    statuses: Annotated[
        list[SagaStatus] | None,
        typer.Option("--status", case_sensitive=False, help="Repeatable. Default: unfinished."),
    ] = None,
    older_than: Annotated[
        str, typer.Option(metavar="AGE", help="The minimum time in the status, such as 2h.")
    ] = "0s",
    failing: Annotated[
        bool, typer.Option("--failing", help="Only those with a retry or a dead letter.")
    ] = False,
    limit: options.Limit = 50,
    after: options.After = None,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """List the instances of one saga or all, oldest first.

    A key whose starting event fails is listed as `WAITING`. If services share a saga name, --group
    selects whose failures count. In Python, use `app.sagas`. The JSON result has `instances` and
    `next_after`.
    """
    age = options.parse_age("--older-than", older_than)
    with opened(app, database, table) as target:
        target.require(target.subscribers().tables.sagas)
        sagas = target.sagas(group)
        page = sagas.search(
            name, statuses=statuses or (), older_than=age, failing=failing, limit=limit, after=after
        )
        if not page.entries:
            print_remark(f"no instances match{_name_hint(sagas, name)}")
    if as_json:
        items = list(map(views.with_seconds, page.entries))
        print_json({"instances": items, "next_after": page.next_after})
    elif page.entries:
        views.print_instances(page.entries)
        if page.next_after is not None:
            print_remark(f"next page: --after {page.next_after}")


@cli.command()
def show(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    key: Annotated[str, typer.Argument(metavar="KEY")],
    *,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Show an instance with its state, timers, errors and queued events.

    Without --app, an event counts as queued for the instance if its aggregate id or a string in its
    payload is the key.

    The JSON result adds `timers`, `cancelled_timers`, `failures`, `queued`, `handles`, `is_paused`
    and `state` to the keys of `sagas list`. Without SELECT on the saga's table, it has
    `state_problem` instead of the state.
    """
    with opened(app, database, table) as target:
        target.require(target.subscribers().tables.sagas)
        sagas = target.sagas(group)
        if (detail := sagas.find(name, key)) is None:
            hint = _name_hint(sagas, name) or ": it has not started"
            raise CommandError(f"saga {name} has no instance {short_repr(key)}{hint}")
        timers = detail.timers + detail.cancelled_timers
        outcomes = {} if as_json else timer_views.outcomes_of(timers, target.jobs(group))
    if as_json:
        print_json(views.instance_json(detail))
    else:
        views.print_instance(detail)
        if timers:
            print_line()
            timer_views.print_timers(timers, outcomes)
        views.print_failures(detail)
        _print_events(detail)
        if detail.failures:
            print_remark(f"pass --subscriber {name} to `pragmatic-ddd show`, `replay` or `skip`")


def _print_events(detail: SagaDetail) -> None:
    if detail.queued:
        print_line()
        rows = [[event.message_id, event.event_type, event.created_at] for event in detail.queued]
        print_table(["QUEUED MESSAGE", "TYPE", "STORED"], rows)
    if detail.handles:
        print_line()
        print_line(f"The saga handles {', '.join(detail.handles)}.")
    if detail.is_paused:
        print_remark("warning: the saga's subscriber is paused")


def _name_hint(sagas: SagaOperations, name: str | None) -> str:
    names = [] if name is None else [saga.name for saga in sagas.summary()]
    return f"; the known sagas are {', '.join(names)}" if names and name not in names else ""
