"""``pragmatic-ddd cdc``: the change data capture connector of an application."""

import contextlib
import datetime as dt
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import attrs
import typer

from pragmatic_ddd.application.configuration.setting_types import duration
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import OutboxMode
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.changes import BulkChange
from pragmatic_ddd_cli.targets import APP_VARIABLE, opened
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    SUCCESS,
    USAGE_ERROR,
    CommandError,
    confirm,
    print_fields,
    print_json,
    print_line,
    print_remark,
)

if TYPE_CHECKING:  # it needs the Kafka client
    from pragmatic_ddd_cdc import CdcConnector, CdcStatus

cli = typer.Typer(
    help=(
        "Manage the change data capture connector.\n\n"
        "These commands need --app; `release` also accepts --database. All but `config` and "
        "`release` need `cdc.connect-url`. In Python, use `app.cdc` and "
        "`app.store.cdc.release()`.\n\n"
        "The commands use their own `outbox.mode`, and cannot see that of other processes."
    )
)

_POLL_SECONDS = 0.5
_NOT_STREAMING = Problem(
    "the connector is not streaming: it is starting, taking its snapshot or retrying an error",
    "wait; if it stays so, check the worker's log and the grants of cdc.database-user",
)


@cli.command()
def config(
    *, app: options.App = None, _: Annotated[bool, typer.Option("--json", hidden=True)] = False
) -> None:
    """Print the connector's JSON. Secrets are placeholders, or masked.

    The output has `name` and `config`, and is the body for Connect's `POST /connectors`.
    """
    with _connector("config", app) as connector:
        print_json({"name": connector.name, "config": connector.config()})


@cli.command()
def apply(
    *,
    reset: Annotated[
        bool, typer.Option("--reset", help="Discard the offset, and send all unconfirmed events.")
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> None:
    """Create, update, restart or repair the connector.

    It also covers PostgreSQL's publication, and does not wait for the connector. The JSON result
    has `name`, `action`, `differences` and `dry_run`.

    The `action` is `unchanged`, `updated` or `restarted`, which keep the offset; `created`, which
    discards an earlier connector's offsets and slot; or `reset`. A connector is reset, after
    confirmation, if it was stopped or may have missed events. It then takes a snapshot of the
    unconfirmed and unsent events.

    `apply` changes nothing and exits with 1 if a server setting is unsuitable, a topic is missing,
    an unsent event is too large, or, on PostgreSQL, the connector's user lacks a grant. `apply` and
    `remove` also reject a connector of the same name that reads another host, port, database or
    table; `apply --reset` takes it over.
    """
    with _connector("apply", app) as connector:
        name, action = connector.name, connector.apply(reset=reset, dry_run=True)
        differences = connector.differences()
        if not dry_run and action != "unchanged":
            if action == "reset" and not yes:
                confirm(f"Reset connector {name}, so that it sends all unconfirmed events again?")
            # The sign of missed events can disappear while the prompt waits.
            action = connector.apply(reset=reset or action == "reset")
    if as_json:
        print_json({"name": name, "action": action, "differences": differences, "dry_run": dry_run})
        return
    print_line(f"connector {name} {'would be' if dry_run else 'was'} {action}")
    for difference in differences:
        print_line(f"  it {'differs' if dry_run else 'differed'} in {difference}")
    if not dry_run and action != "unchanged":
        print_remark("to wait until it is ready, run `pragmatic-ddd cdc status --wait 5min`")


@cli.command()
def status(
    *,
    wait: Annotated[
        str, typer.Option(metavar="DURATION", help="Wait this long for it to become ready.")
    ] = "0s",
    app: options.App = None,
    as_json: options.Json = False,
) -> int:
    """Show the connector's state and lag. Exit with 0 only if it is ready.

    The connector is ready if it is streaming and has no problem. Each problem is shown with its
    fix. The JSON result has `ok`, `mode`, `name`, `state`, `worker`, `is_streaming`,
    `retained_bytes`, `problems`, `unconfirmed` and `oldest_unconfirmed_seconds`.
    """
    try:
        deadline = time.monotonic() + duration(wait).total_seconds()
    except ValueError, OverflowError:
        problem = f"--wait: expected a duration such as 30s or 5min, got {wait!r}"
        raise CommandError(problem, USAGE_ERROR) from None
    options.check_unit("--wait", wait)
    with _connector("status", app) as connector:
        found = _ready_status(connector, deadline)
        lag, mode = connector.store.cdc.lag(), connector.store.mode
    seconds = lag.age.total_seconds()
    if as_json:
        figures = {"unconfirmed": lag.unconfirmed, "oldest_unconfirmed_seconds": round(seconds, 3)}
        state = attrs.asdict(found, filter=attrs.filters.exclude("deploy_severity"))
        print_json({"ok": found.is_ready, "mode": mode} | state | figures)
    else:
        fields: dict[str, object] = {
            "connector": found.name,
            "ready": "yes" if found.is_ready else "no",
            "state": found.state,
            "worker": found.worker,
            "streaming": "yes" if found.is_streaming else "no",
            "outbox mode": mode,
            "unconfirmed": lag.unconfirmed,
            "oldest unconfirmed": dt.timedelta(seconds=round(seconds)) if lag.unconfirmed else None,
        }
        if found.retained_bytes is not None:
            fields["retained WAL bytes"] = found.retained_bytes
        print_fields(fields)
        for obstacle in _problems(found):
            print_line(f"problem: {obstacle.problem}")
            print_line(f"fix: {obstacle.fix}")
    return SUCCESS if found.is_ready else FAILURE


@cli.command()
def release(
    *,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Make the unconfirmed events PENDING, for a relay.

    The command fails if the application's mode is `cdc`.
    """
    change = BulkChange("release", "released", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        store = target.operations.store
        if store.mode is OutboxMode.CDC:
            raise CommandError(
                "outbox.mode is cdc, so new events would be unconfirmed too: set it to switching "
                "in every process first"
            )
        change.run(store.cdc.lag().unconfirmed, "unconfirmed events", lambda _: store.cdc.release())


@cli.command()
def remove(
    *,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> None:
    """Delete the connector, its offsets, slot and publication.

    It deletes no topics. It fails unless the mode is `relay` and no message is unconfirmed. The
    JSON result has `name`, `existed` and `dry_run`.
    """
    with _connector("remove", app) as connector:
        name, exists = connector.name, connector.remove(dry_run=True)
        if exists and not dry_run:
            if not yes:
                confirm(f"Remove connector {name}? Every process must be in relay mode.")
            connector.remove()
    if as_json:
        print_json({"name": name, "existed": exists, "dry_run": dry_run})
    elif exists:
        print_line(f"connector {name} {'would be' if dry_run else 'was'} removed")
    else:
        print_line(f"connector {name} does not exist, and nothing is left to remove")


@contextlib.contextmanager
def _connector(command: str, app: str | None) -> "Iterator[CdcConnector]":
    if not (name := app or os.environ.get(APP_VARIABLE)):
        problem = f"cdc {command} needs --app MODULE:NAME, which defines the table and the topics"
        raise CommandError(problem, USAGE_ERROR)
    with opened(name, None, None, must_exist=False) as target:
        if target.app is not None:
            yield target.app.cdc


def _ready_status(connector: "CdcConnector", deadline: float) -> "CdcStatus":
    reported = None
    while time.monotonic() < deadline:
        try:
            if (found := connector.status()).is_ready:
                return found
            reason = "; ".join(obstacle.problem for obstacle in _problems(found))
        except InfrastructureError as error:  # the last attempt raises it
            reason = str(error)
        if reason != reported:
            print_remark(f"waiting: {reason}")
            reported = reason
        time.sleep(_POLL_SECONDS)
    return connector.status()


def _problems(found: "CdcStatus") -> list[Problem]:
    """Return each reason why the connector is not ready, with its fix."""
    if found.is_ready:
        return []
    return list(found.problems) or [_NOT_STREAMING]
