"""``pragmatic-ddd topics seek``. Its docstring is the help text."""

import contextlib
import datetime as dt
from typing import Annotated, Literal

import attrs
import typer

from pragmatic_ddd.application.topic_setup import SeekResult
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.changes import counted
from pragmatic_ddd_cli.targets import Target, check_sqlite_file, required_application
from pragmatic_ddd_cli.terminal import (
    CommandError,
    confirm,
    print_json,
    print_line,
    print_remark,
    print_table,
)


def seek(
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    *,
    to: Annotated[
        str,
        typer.Option(
            metavar="PLACE", help=f"after-gap, earliest, now, or a time: {options.TIME_FORMAT}."
        ),
    ],
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    as_json: options.Json = False,
) -> None:
    """Set the service's position in a topic, to skip a gap or to read the topic again.

    The position applies to all subscribers of the topic. Running workers follow it within a few
    seconds, and the command also works before the first start. It shows each partition's old and
    new offset, and asks for confirmation. In Python, call `app.seek(topic, to=...)`.

    `after-gap` moves only the partitions that have a gap, each to the first message that the
    service has not read, or shortly before it. Without a gap, it changes nothing. Only the topic's
    publisher can send the missing events again.

    `earliest` moves every partition to its oldest message, and `now` to its end, which skips all
    unread messages. A time moves it to its first message at or after that time. Each of them also
    ends a gap. A subscriber drops an event that it has handled within `durable.retention`, and
    handles an older one again.

    The command exits with 2 if the topic does not exist, or if no subscriber consumes it. But
    `after-gap` also ends the recorded gap of a topic that the service no longer consumes.

    On RocketMQ's gRPC adapter, it accepts only `now` and `earliest`, and only for a group that has
    no position in the topic yet. RabbitMQ has no position to set.

    The JSON result has `topic`, `group`, `dry_run`, `changed`, `detail` and `partitions`, each with
    `partition`, `old_offset`, `new_offset` and `gap`. With gRPC, `partitions` is empty, and
    `detail` counts the earlier events.
    """
    application = required_application(app, "topics seek")
    check_sqlite_file(application.store.engine)
    with contextlib.closing(
        Target(application.operations, application.tables, application)
    ) as target:
        place = _parse_place(to, target)
        asks = not (dry_run or yes)
        result = application.seek(topic, to=place, dry_run=dry_run or asks)
        if asks and _is_change(result):
            _print_plan(result)
            confirm(f"Move group {result.group} in topic {topic} to {_describe(place)}?")
            result = application.seek(topic, to=place)
    if as_json:
        is_changed = _is_change(result) and not dry_run
        print_json(
            {"topic": topic, "dry_run": dry_run, "changed": is_changed, **attrs.asdict(result)}
        )
    elif _is_change(result):
        _print_partitions(result)
        verb = "would move" if dry_run else "moved"
        route = f"{verb} group {result.group} in topic {topic} to {_describe(place)}"
        print_line(f"{route}: {result.detail or counted(len(result.partitions), 'partition')}")
    else:
        print_line(f"group {result.group} has no gap in topic {topic}, so nothing was changed")


def _parse_place(
    text: str, target: Target
) -> Literal["after-gap", "earliest", "now"] | dt.datetime:
    for name in ("after-gap", "earliest", "now"):
        if text == name:
            return name
    try:
        return options.parse_time("--to", text, target.operations.database_time)
    except CommandError as error:
        problem = str(error).replace("expected ", "expected after-gap, earliest, now, ", 1)
        raise CommandError(problem, error.exit_code) from None


def _describe(place: str | dt.datetime) -> str:
    return place if isinstance(place, str) else place.isoformat()


def _is_change(result: SeekResult) -> bool:
    return bool(result.partitions or result.detail)


def _print_plan(result: SeekResult) -> None:
    """Use standard error, because standard output has only the result."""
    if result.detail:
        print_remark(result.detail)
    for change in result.partitions:
        old = "no position" if change.old_offset is None else f"offset {change.old_offset}"
        gap = "" if change.gap is None else f" ({change.gap})"
        print_remark(f"partition {change.partition}: from {old} to offset {change.new_offset}{gap}")


def _print_partitions(result: SeekResult) -> None:
    if result.partitions:
        rows = map(attrs.astuple, result.partitions)
        print_table(("PARTITION", "OLD OFFSET", "NEW OFFSET", "GAP"), rows)
