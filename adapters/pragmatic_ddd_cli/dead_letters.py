"""``pragmatic-ddd dead-letters``: the events that exhausted a consumer group's retries."""

import contextlib
import datetime as dt
import functools
import os
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Annotated

import typer

from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_app import ConsumerDeadLetters
from pragmatic_ddd_app.dead_letters import matches
from pragmatic_ddd_cli import known_names, options, views
from pragmatic_ddd_cli.advice import with_target
from pragmatic_ddd_cli.changes import BulkChange, Cutoff, check_selection, report_ignored
from pragmatic_ddd_cli.loading import load_application
from pragmatic_ddd_cli.scope import scope_of
from pragmatic_ddd_cli.targets import APP_VARIABLE, Target, check_sqlite_file
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError, print_json, print_remark
from pragmatic_ddd_sqlalchemy.operations import MessageFilter

BROKER_VARIABLE = "PRAGMATIC_DDD_BROKER"
_ONLY_BROKER = "this command covers only the dead letters on a broker"

cli = typer.Typer(
    help=(
        "Inspect and redrive the dead letters on a broker.\n\n"
        "These commands cover only the broker. For the dead letters of the outbox and of "
        "subscribers, use `list --status failed`, `replay` and `skip`. With --app, each command "
        "says how many of those there are, if any.\n\n"
        "They take --app, or `--group "
        "NAME` with `--broker URL` or `PRAGMATIC_DDD_BROKER`. The URL is that of "
        "`Application`, and the broker's other settings, such as credentials and "
        "`redis.partitions`, come from the environment.\n\n"
        "An id is that of a dead letter or of its event. --since and --until refer to the "
        "time of the failure, on the consumer's clock. Brokers cannot search, so each "
        "command may read the group's whole dead-letter queue.\n\n"
        "`redrive` and `discard` are bulk changes that take ids, filters or --all; `discard` "
        "asks even with ids. Their JSON result adds `ids` and `ignored`, and they exit with "
        "1 if an id is unknown or a selected message cannot be redriven."
    )
)

Broker = Annotated[
    str | None,
    typer.Option(
        "--broker", metavar="URL", help=f"The broker, with --group. Default: ${BROKER_VARIABLE}."
    ),
]
Group = Annotated[str | None, typer.Option("--group", help="The consumer group, instead of --app.")]
Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]...")]
Since = Annotated[
    str | None,
    typer.Option("--since", metavar="TIME", help=f"Failed since: {options.TIME_FORMAT}."),
]
Until = Annotated[
    str | None, typer.Option("--until", metavar="TIME", help=f"Failed until. {options.WHOLE_DAY}")
]

_now = functools.partial(dt.datetime.now, dt.UTC)  # consumers stamp dead letters with their clocks


@cli.command("list")
def list_dead_letters(
    *,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: Since = None,
    until: Until = None,
    limit: options.Limit = 50,
    app: options.App = None,
    broker: Broker = None,
    group: Group = None,
    as_json: options.Json = False,
) -> None:
    """List the broker's dead letters, without removing any.

    The JSON result has `group`, `dead_letters` and `has_more`. `in_database` is the number of dead
    letters in the service's database, whatever the filter. It is `null` without --app, or if the
    database cannot be read.
    """
    where = options.filter_of(_now, (event_type, aggregate_type, aggregate_id, error), since, until)
    queue, in_database = _queue(app, broker, group)
    if in_database is None:
        print_remark(f"{_ONLY_BROKER}; {_describe_others(None, app)}")
    found = queue.search(where, limit=limit + 1)
    letters, has_more = found[:limit], len(found) > limit
    if not letters:
        _explain_no_match(queue, where)
    if as_json:
        items = [views.letter_json(letter) for letter in letters]
        result = {"group": queue.group, "dead_letters": items, "has_more": has_more}
        print_json({**result, "in_database": in_database})
    elif not letters:
        matching = "" if where == MessageFilter() else " that match"
        print_remark(f"group {queue.group} has no dead letters{matching} on the broker")
    else:
        views.print_letters(letters)
        if has_more:
            print_remark("there are more: add a filter, or increase --limit")


@cli.command()
def show(
    letter_id: Annotated[str, typer.Argument(metavar="ID", help="Its id, or its event's id.")],
    *,
    app: options.App = None,
    broker: Broker = None,
    group: Group = None,
    as_json: options.Json = False,
) -> None:
    """Show a dead letter's error, headers and payload."""
    queue, _ = _queue(app, broker, group)
    letter = queue.find(letter_id)
    if letter is None:
        raise CommandError(f"dead letter {letter_id} {_not_found(queue)}")
    if as_json:
        print_json(views.letter_detail_json(letter))
    else:
        views.print_letter(letter)


def _removing_command(verb: str, participle: str) -> Callable[..., int]:
    def command(
        ids: Ids = None,
        *,
        select_all: options.All = False,
        event_type: options.EventType = None,
        aggregate_type: options.AggregateType = None,
        aggregate_id: options.AggregateId = None,
        error: options.Error = None,
        since: Since = None,
        until: Until = None,
        dry_run: options.DryRun = False,
        yes: options.Yes = False,
        app: options.App = None,
        broker: Broker = None,
        group: Group = None,
        as_json: options.Json = False,
    ) -> int:
        keys = event_type, aggregate_type, aggregate_id, error
        is_redrive = verb == "redrive"
        where = options.filter_of(_now, keys, since, until, deletes=not is_redrive)
        check_selection(verb, ids, where, select_all=select_all)
        queue, _ = _queue(app, broker, group)
        selected, ignored = _select(queue, ids or (), where, is_redrive=is_redrive)
        remove = queue.redrive if is_redrive else queue.discard
        # A discard cannot be undone, so it asks even if ids are given.
        is_confirmed = yes or (is_redrive and bool(ids))
        BulkChange(
            verb, participle, dry_run=dry_run, is_confirmed=is_confirmed, as_json=as_json
        ).run(
            len(selected),
            f"dead letter{'' if len(selected) == 1 else 's'} of group {queue.group}",
            lambda advance: remove(selected, on_progress=advance),
            details={"ids": selected, "ignored": ignored},
            cutoff=Cutoff("failed", where.since, where.until),
        )
        return report_ignored("dead letter", ignored)

    return command


cli.command(
    "redrive",
    help="Deliver dead letters again, to their group only. Other libraries may see a duplicate.",
)(_removing_command("redrive", "redrove"))
cli.command("discard", help="Remove dead letters without delivering them.")(
    _removing_command("discard", "discarded")
)


def _select(
    queue: ConsumerDeadLetters, ids: Sequence[str], where: MessageFilter, *, is_redrive: bool
) -> tuple[list[str], dict[str, str]]:
    """Return the ids of the dead letters to change, and the reason for each that is left out."""
    wanted, selected = set(ids), {}
    ignored = dict.fromkeys(ids, _not_found(queue))
    others: Counter[tuple[str, str]] = Counter()
    for letter in queue.read():
        names = {letter.id, letter.message_id} - {""}
        aggregate = letter.aggregate_type, letter.aggregate_id
        if (wanted and wanted.isdisjoint(names)) or not matches(letter, where):
            others[aggregate] += 1
            continue
        for name in names & wanted:
            ignored.pop(name, None)
        if is_redrive and letter.problem:
            ignored[letter.id] = f"cannot be redriven: {letter.problem}"
        else:
            selected[letter.id] = aggregate
    if not selected:
        _explain_no_match(queue, where)
    elif is_redrive and (count := sum(others[aggregate] for aggregate in set(selected.values()))):
        print_remark(
            f"warning: this leaves out {count} dead letter(s) of the same aggregates; to keep "
            "their order, redrive them together with --aggregate or --all"
        )
    return list(selected), ignored


def _explain_no_match(queue: ConsumerDeadLetters, where: MessageFilter) -> None:
    if queue.exists():
        known_names.mention_for_dead_letters(where, queue)
    else:
        print_remark(
            f"warning: {queue.group}{DEAD_LETTER_SUFFIX} does not exist on this broker: either the "
            "group's name is wrong, or the group has never had a dead letter"
        )


def _not_found(queue: ConsumerDeadLetters) -> str:
    return f"was not found in group {queue.group}"


def _queue(
    app: str | None, broker: str | None, group: str | None
) -> tuple[ConsumerDeadLetters, int | None]:
    """Return the broker's dead letters and the number of the others, which it mentions if any."""
    if group is not None and app is None:
        if broker := broker or os.environ.get(BROKER_VARIABLE):
            return ConsumerDeadLetters.at(broker, group=group), None
    elif group is None and broker is None and (app := app or os.environ.get(APP_VARIABLE)):
        loaded = load_application(app)
        count = _count_in_database(Target(loaded.operations, loaded.tables, loaded))
        others = _describe_others(count, app)
        if (own_queue := loaded.dead_letters) is not None:
            if count:
                print_remark(f"{_ONLY_BROKER}; {others}")
            return own_queue, count
        obstacle = loaded.internals.dead_letter_obstacle()
        reason = obstacle or f"{app} has no broker or no consumer group"
        raise CommandError(f"{_ONLY_BROKER}, but {reason}; {others}", USAGE_ERROR)
    raise CommandError("pass either --app MODULE:NAME, or --broker URL --group NAME", USAGE_ERROR)


def _count_in_database(target: Target) -> int | None:
    """Return ``None`` if that fails, because the broker's dead letters need no database."""
    with contextlib.suppress(CommandError, OutboxStoreError), contextlib.closing(target):
        check_sqlite_file(target.operations.store.engine)  # connecting would create it
        scope = scope_of(target)
        if not scope.is_denied:
            in_outbox = target.operations.count(MessageFilter(statuses=[OutboxStatus.FAILED]))
            return in_outbox + (scope.deliveries.count_dead_letters() if scope.deliveries else 0)
    return None


def _describe_others(count: int | None, app: str | None) -> str:
    command = with_target("`pragmatic-ddd list --status failed`", app)
    if count is None:
        return f"for those in the database, run {command}"
    return f"the database has {count}: run {command}" if count else "the database has none"
