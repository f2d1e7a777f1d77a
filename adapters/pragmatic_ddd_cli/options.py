"""The options that several commands share, and the parsing of times and filters.

A ``TIME`` is either an ISO 8601 time, which is in UTC unless it has an offset, or an age such as
``30min``, ``2h`` or ``7d``. Ages use the database's clock. Ranges include both ends, and a date
covers its whole day in UTC: ``--since 2026-03-14 --until 2026-03-14`` selects that day. With an
offset, as in ``2026-03-14+08:00``, it covers the day in that zone.

There is no unit for months, so write ``180d``. Because ``6M`` could mean minutes or months,
``purge``, ``skip``, ``cancel`` and ``dead-letters discard`` reject it and exit with 2. The other
commands read it as minutes and print a warning. ``6min``, ``6m`` and ``PT6M`` always mean minutes.
"""

import datetime as dt
from collections.abc import Callable, Sequence
from typing import Annotated

import typer

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.configuration.setting_types import duration, may_mean_months
from pragmatic_ddd.application.inputs.arguments import check_non_blank
from pragmatic_ddd_cli.targets import APP_VARIABLE, DATABASE_VARIABLE
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError, login_name, print_remark
from pragmatic_ddd_sqlalchemy.operations import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.cursors import position_of
from pragmatic_ddd_sqlalchemy.operations.filters import parse_instant

TIME_FORMAT = "ISO 8601 (UTC unless it has an offset), or an age such as 2h"
WHOLE_DAY = "A date includes that day."

App = Annotated[
    str | None,
    typer.Option(
        "--app",
        metavar="MODULE:NAME",
        help=f"An Application, or a function that returns or yields one. Default: ${APP_VARIABLE}.",
    ),
]
Database = Annotated[
    str | None,
    typer.Option(
        "--database",
        metavar="URL",
        help=f"A SQLAlchemy URL, instead of --app. Default: ${DATABASE_VARIABLE}.",
    ),
]
Table = Annotated[
    str | None,
    typer.Option("--table", metavar="[SCHEMA.]NAME", help="The outbox table, with --database."),
]
Subscriber = Annotated[
    str | None,
    typer.Option("--subscriber", metavar="NAME", help="Only this subscriber."),
]
Outbox = Annotated[bool, typer.Option("--outbox", help="Only the outbox, and no subscriber.")]
Group = Annotated[
    str | None,
    typer.Option("--group", metavar="NAME", help="The subscribers' consumer group."),
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Report what would change, and stop.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
Limit = Annotated[int, typer.Option("--limit", min=1, max=10_000, help="The most rows to print.")]
Reason = Annotated[str, typer.Option("--reason", help="The reason, which is stored in each row.")]
By = Annotated[str | None, typer.Option("--by", help="The operator. Default: the login name.")]
MessageIds = Annotated[list[str] | None, typer.Argument(metavar="[MESSAGE_ID]...")]
All = Annotated[bool, typer.Option("--all", help="Select every dead letter.")]
EventType = Annotated[str | None, typer.Option("--type", help="Filter by event name.")]
AggregateType = Annotated[
    str | None, typer.Option("--aggregate-type", help="Filter by aggregate name.")
]
AggregateId = Annotated[
    str | None, typer.Option("--aggregate", "--aggregate-id", help="Filter by aggregate id.")
]
Error = Annotated[str | None, typer.Option("--error", help="Filter by text in the last error.")]
Since = Annotated[
    str | None, typer.Option("--since", metavar="TIME", help=f"Stored since: {TIME_FORMAT}.")
]
Until = Annotated[
    str | None, typer.Option("--until", metavar="TIME", help=f"Stored until. {WHOLE_DAY}")
]


def _checked_cursor(value: str | None) -> str | None:
    try:
        position_of(value)
    except ValueError:
        problem = (
            f"--after: expected the value that the previous page printed, got {short_repr(value)}"
        )
        raise CommandError(problem, USAGE_ERROR) from None
    return value


After = Annotated[
    str | None,
    typer.Option(metavar="CURSOR", callback=_checked_cursor, help="Continue after a page."),
]


def checked_operator(by: str | None, reason: str) -> str:
    """Return the operator's name, or raise ``CommandError`` if it or the reason is blank."""
    operator = login_name() if by is None else by
    try:
        check_non_blank("--by", operator)
        check_non_blank("--reason", reason)
    except ValueError as problem:
        raise CommandError(str(problem), USAGE_ERROR) from None
    return operator


def check_unit(option: str, text: str, *, deletes: bool = False) -> None:
    """Warn about a duration such as ``6M``, or raise ``CommandError`` if the command deletes."""
    if not may_mean_months(text):
        return
    number = text.strip().removesuffix("M").strip()
    advice = f"write {number}min, or a number of days such as 180d"
    if deletes:
        problem = f"{option} {number}M could mean minutes or months, so nothing was changed"
        raise CommandError(f"{problem}: {advice}", USAGE_ERROR)
    print_remark(f"warning: {option} {number}M means minutes, not months: {advice}")


def parse_age(option: str, text: str, *, deletes: bool = False) -> dt.timedelta:
    """Parse a duration, or raise ``CommandError``. For ``deletes``, see ``check_unit``."""
    try:
        age = duration(text)
    except ValueError as error:
        raise CommandError(f"{option}: {error}, got {short_repr(text)}", USAGE_ERROR) from None
    check_unit(option, text, deletes=deletes)
    return age


def parse_time(
    option: str, text: str, now: Callable[[], dt.datetime], *, deletes: bool = False
) -> dt.datetime:
    """Parse a time, or an age that counts back from ``now``. A date in ``--until`` means its end.

    Raises:
        CommandError: The text is neither, or ``check_unit`` rejects it.
    """
    try:
        try:
            age = duration(text)
        except ValueError:
            return parse_instant(text, is_end=option == "--until")
        check_unit(option, text, deletes=deletes)
        return now() - age
    except ValueError, OverflowError:
        raise CommandError(
            f"{option}: expected a time such as 2026-03-14T15:09:00Z, or an age such as 30min, 2h "
            f"or 7d, got {short_repr(text)}",
            USAGE_ERROR,
        ) from None


def filter_of(
    now: Callable[[], dt.datetime],
    keys: Sequence[str | None],
    since: str | None,
    until: str | None,
    *,
    deletes: bool = False,
) -> MessageFilter:
    """Build a filter. ``keys`` are the event type, aggregate type, aggregate id and error.

    A message must match all the filters that you give. ``--error`` matches any part of the last
    error, ignoring ASCII case.

    ``--type`` takes an event's name, such as ``shop.order.paid``, not its class. For an unknown
    name, the command lists the names that it finds in the code and in a sample of the rows.
    """
    event_type, aggregate_type, aggregate_id, error = keys
    try:
        return MessageFilter(
            event_type=event_type,
            aggregate_type=aggregate_type,
            aggregate_id=aggregate_id,
            error=error,
            since=None if since is None else parse_time("--since", since, now, deletes=deletes),
            until=None if until is None else parse_time("--until", until, now, deletes=deletes),
        )
    except ValueError as problem:
        raise CommandError(f"invalid filter: {problem}", USAGE_ERROR) from None
