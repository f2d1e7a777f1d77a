"""The ``subscribers rebuild`` command. Its docstring is the help text."""

import time
from typing import Annotated, Any

import attrs
import typer

from pragmatic_ddd.application.background.periodic import Reminder
from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd_app import Application
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.targets import opened
from pragmatic_ddd_cli.terminal import (
    INTERRUPTED,
    USAGE_ERROR,
    CommandError,
    confirm,
    print_json,
    print_line,
    print_remark,
    printable,
    progress_bar,
)
from pragmatic_ddd_sqlalchemy.operations import ReadModelPhase, RebuildPlan
from pragmatic_ddd_sqlalchemy.operations.heartbeats import SERVED_WITHIN
from pragmatic_ddd_sqlalchemy.read_models.review import describe_rows, describe_start

_POLL_SECONDS = 0.2
_CHECK_SECONDS = 3.0
_CHECK_REST = 20  # times the duration of a check, which grows with the backlog


def rebuild(
    name: Annotated[str, typer.Argument(metavar="NAME")],
    *,
    partial: Annotated[
        bool,
        typer.Option("--partial", help="Accept losing the rows that the history cannot recreate."),
    ] = False,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", help="Do not wait for the workers to finish.")
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    as_json: options.Json = False,
) -> None:
    """Empty a read model's tables, and apply all its events again.

    It needs `--app`. The workers do the rebuilding, so the command stops waiting, and exits with 0,
    if none is running or none starts the load. It exits with 1 if the rebuild is rejected, the load
    fails, or a dead letter or a pause keeps it from finishing.

    The JSON result has `name`, `tables`, `dry_run` and `finished`. `rows` counts the rows to delete
    from each table, `events` counts the events to apply, and `oldest` is when the first of them was
    stored. `first_row_id` and `history_start` give the start of the whole history, and are 1 and
    null if it is empty. `gaps` lists the findings that need `--partial`, and `warnings` the others.
    """

    def on_plan(plan: RebuildPlan) -> None:
        for warning in (*plan.gaps, *plan.warnings):
            print_remark(f"warning: {warning}")
        if not (dry_run or yes):
            confirm(f"This will {_effect(plan)}. Queries see incomplete data meanwhile. Continue?")

    with opened(app, database, None) as target:
        if target.app is None:
            raise CommandError("rebuild needs the read model's code: pass --app", USAGE_ERROR)
        read_models = target.app.read_models
        plan = read_models.rebuild(name, partial=partial, dry_run=dry_run, on_plan=on_plan)
        try:
            is_finished = not (dry_run or no_wait) and _follow(target.app, plan)
        except KeyboardInterrupt:
            advice = "interrupted; the workers continue, and `pragmatic-ddd status` shows how far"
            raise CommandError(advice, INTERRUPTED) from None
    if as_json:
        print_json({**attrs.asdict(plan), "dry_run": dry_run, "finished": is_finished})
    elif dry_run:
        print_line(f"would {_effect(plan)}")
    elif is_finished:
        print_line(f"rebuilt read model {name} from {counted(plan.events, 'event')}")
    else:
        print_line(f"requested a rebuild of read model {name}; see `pragmatic-ddd status`")


def _effect(plan: RebuildPlan) -> str:
    events = counted(plan.events, "event")
    since = "" if plan.oldest is None else f" since {printable(plan.oldest)}"
    return f"delete {describe_rows(plan)}, and apply {events}{since}. {describe_start(plan)}"


def _follow(app: Application[Any], plan: RebuildPlan) -> bool:
    """Show the workers' progress. Return ``False`` if there is no worker."""
    phases = list(ReadModelPhase)
    check_at = time.monotonic() + _CHECK_SECONDS
    shown = 0
    retry_warnings = Reminder()
    with progress_bar("load and apply", 2 * plan.events) as advance:
        while (status := app.read_models.status(plan.name)) is not None:
            if status.phase is ReadModelPhase.READY:
                return True
            if status.error:
                raise CommandError(f"the load failed, and the workers will retry: {status.error}")
            position = phases.index(status.phase) * plan.events + min(status.done, plan.events)
            advance(position - shown)
            shown = position
            if (started := time.monotonic()) >= check_at and not status.has_loader:
                if not _can_continue(app, plan.name, retry_warnings):
                    print_remark("warning: no worker is running; the rebuild waits for one")
                    return False
                if status.is_stalled:
                    print_remark(
                        "warning: no worker has started the load: it needs one that declares the "
                        "read model, can reach its broker, and is not loading another one"
                    )
                    return False
                check_at = started + max(_CHECK_SECONDS, (time.monotonic() - started) * _CHECK_REST)
            time.sleep(_POLL_SECONDS)
    raise CommandError(f"read model {plan.name} was removed")


def _can_continue(app: Application[Any], name: str, retry_warnings: Reminder) -> bool:
    """Return whether a worker runs. Raise ``CommandError`` if an operator must act first."""
    for subscriber in app.subscribers.status(limit=1):
        if subscriber.name != name or subscriber.read_model is None:
            continue
        if subscriber.read_model.phase is ReadModelPhase.APPLYING:
            if subscriber.paused:
                raise CommandError(f"the rebuild is unfinished, because {name} has been paused")
            if subscriber.failed and subscriber.blocked:
                raise CommandError(
                    "the rebuild continues, but cannot finish until you replay or skip its "
                    f"{counted(subscriber.failed, 'dead letter')}: {subscriber.blocked[0].error}"
                )
            if subscriber.retrying and subscriber.blocked and retry_warnings.take():
                retries = counted(subscriber.retrying, "event")
                print_remark(f"warning: retrying {retries}: {subscriber.blocked[0].error}")
        return any(age < SERVED_WITHIN for age in subscriber.last_served.values())
    return False
