"""The ``subscribers`` commands. Their docstrings are the help text."""

import shlex
from collections.abc import Iterator
from typing import Annotated

import sqlalchemy as sa
import typer

from pragmatic_ddd.application.logs.log_lines import describe_error
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_cli import moves, options
from pragmatic_ddd_cli.advice import with_command_line_fix, with_target
from pragmatic_ddd_cli.changes import BulkChange, counted
from pragmatic_ddd_cli.rebuild import rebuild
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import (
    USAGE_ERROR,
    CommandError,
    print_json,
    print_line,
    print_remark,
)
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, MessageFilter

cli = typer.Typer(help="Pause, resume, rename or remove subscribers.", rich_markup_mode=None)

Name = Annotated[str, typer.Argument(metavar="NAME")]


@cli.command()
def pause(
    name: Name,
    *,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Stop handling its events, but keep storing them.

    The pause applies to all processes, and survives a restart. Events that are already claimed may
    still be handled. The JSON result has `group`, `name` and `paused`.
    """
    with opened(app, database, table) as target:
        subscriber = target.subscribers(group).named(name)
        subscriber.pause()
    _print(subscriber, is_paused=True, as_json=as_json)


@cli.command()
def resume(
    name: Name,
    *,
    group: options.Group = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """End a pause that an operator or an error caused.

    The error is one that `pause_on` names. The JSON result has `group`, `name` and `paused`.
    """
    with opened(app, database, table) as target:
        subscriber = target.subscribers(group).named(name)
        subscriber.resume()
    _print(subscriber, is_paused=False, as_json=as_json)


@cli.command()
def remove(
    name: Name,
    *,
    event_type: Annotated[
        str | None,
        typer.Option("--event-type", "--type", help="Only its subscription to this event name."),
    ] = None,
    group: options.Group = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Unregister a deleted subscriber, and drop its events.

    It deletes all of the subscriber's deliveries, including the finished ones that deduplicate.
    With --event-type, it deletes only the unfinished deliveries of that name. The JSON result adds
    `group`, `name` and `event_type`.

    If no subscriber of a consumed topic remains, the service forgets its position there, so the
    `start` of a later subscriber applies. Removing only one of a subscriber's handlers keeps the
    position.

    `remove` is a bulk change that counts the unfinished events. Later events and dependent
    subscribers run without them. The command exits with 1 if a process has served the subscription
    in the last 30 seconds, because that process would register it again. If a slow transaction
    stores an event after the removal, `status` still counts it; run `remove` again.

    `remove` does not drop jobs in timers or in the outbox, and says how many it leaves. Removing a
    subscriber's last event name also ends its pause, so the command exits with 1 while the outbox
    holds jobs of a paused subscriber. Cancel them first.

    With a broker, it also exits with 1 while the outbox holds jobs that have no other subscriber,
    because a relay without their class would publish them. Let a worker relay them, or cancel them.
    """
    change = BulkChange("drop", "dropped", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        subscriber = target.subscribers(group).named(name)
        try:
            count = subscriber.remove(event_type=event_type, dry_run=True)
        except ValueError as problem:
            raise CommandError(str(problem), USAGE_ERROR) from None
        except SubscriptionError as problem:
            text = with_command_line_fix(describe_error(problem), problem)
            raise CommandError(with_target(text, app, database)) from None
        for remark in _what_remains(target, subscriber, event_type):
            print_remark(with_target(remark, app, database))
        what = f"subscriber {name} in group {subscriber.group}"
        scope = "registration" if event_type is None else f"subscription to {event_type}"
        change.run(
            count,
            f"unfinished event{'' if count == 1 else 's'} of {what}, along with its {scope}",
            lambda advance: subscriber.remove(event_type=event_type, on_progress=advance),
            details={"group": subscriber.group, "name": name, "event_type": event_type},
            releases_dependents=True,
            even_if_empty=True,
        )


cli.command()(rebuild)
cli.command()(moves.rename)
cli.command()(moves.move)


def _what_remains(
    target: Target, subscriber: DeliveryOperations, event_type: str | None
) -> Iterator[str]:
    """Describe what a removal does not drop, and what could then run."""
    subscriptions = target.subscribers().tables.subscriptions
    query = sa.select(*subscriptions.c["consumer_group", "subscriber", "event_type"])
    rows = target.transaction(lambda connection: connection.execute(query).all())
    own_key = subscriber.group, subscriber.name
    own_types = {name for *key, name in rows if tuple(key) == own_key}
    shared_types = {name for *key, name in rows if tuple(key) != own_key}
    jobs = subscriber._waiting_jobs(MessageFilter(event_type=event_type))  # noqa: SLF001
    for name, count in sorted((jobs.scheduled + jobs.unsent).items()):
        advice = f"to drop them, run `pragmatic-ddd cancel --type {shlex.quote(name)} --reason ...`"
        yield (
            f"not included: {counted(count, 'job')} of {name} in timers or in the outbox, which a "
            f"worker that declares {subscriber.name} would still run; "
            + ("another subscriber needs them" if name in shared_types else advice)
        )
    if subscriber.is_paused_by_operator() and (event_type is None or own_types <= {event_type}):
        yield (
            f"warning: the removal also ends the pause of {subscriber.name}: a worker that "
            "declares it will register it again, and run its new events"
        )


def _print(subscriber: DeliveryOperations, *, is_paused: bool, as_json: bool) -> None:
    if as_json:
        print_json({"group": subscriber.group, "name": subscriber.name, "paused": is_paused})
    else:
        verb = "paused" if is_paused else "resumed"
        print_line(f"{verb} subscriber {subscriber.name} of group {subscriber.group}")
