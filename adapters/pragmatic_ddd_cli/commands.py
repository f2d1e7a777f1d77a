"""The commands of ``pragmatic-ddd``. Their docstrings are the help text."""

import asyncio
import contextlib
import datetime as dt
import enum
import faulthandler
import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Annotated, Any, TypeVar, cast

import attrs
import sqlalchemy as sa
import typer
from sqlalchemy.ext.asyncio import AsyncEngine

import pragmatic_ddd_sqlalchemy
from pragmatic_ddd.application.app_lifespan import AsyncLifespan, needs_loop
from pragmatic_ddd.application.arguments import check_non_blank
from pragmatic_ddd.application.configuration.urls import without_credentials
from pragmatic_ddd.application.log_lines import describe_error
from pragmatic_ddd.application.main_loop import run_main
from pragmatic_ddd.application.outbox.relay.service import RelayService
from pragmatic_ddd.application.signals import ChildSignalReset
from pragmatic_ddd.errors import ConfigurationError, MissingDependencyError, OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.registry.selection import Selection
from pragmatic_ddd_app.runtime.forced_exit import ForcedExit
from pragmatic_ddd_app.runtime.health import health_server
from pragmatic_ddd_app.runtime.lifecycle import Lifecycle
from pragmatic_ddd_cli import (
    cdc,
    dead_letters,
    events,
    history,
    known_names,
    options,
    sagas,
    subscribers,
    timers,
    topics,
    views,
)
from pragmatic_ddd_cli.advice import with_command_line_fix, with_target
from pragmatic_ddd_cli.changes import Advance, BulkChange, Cutoff
from pragmatic_ddd_cli.console import console
from pragmatic_ddd_cli.doctor import doctor
from pragmatic_ddd_cli.loading import application_in, application_of, call_factory, command_scope
from pragmatic_ddd_cli.options import parse_time
from pragmatic_ddd_cli.targets import (
    APP_VARIABLE,
    DATABASE_VARIABLE,
    Target,
    check_sqlite_file,
    default_tables,
    opened,
)
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    INTERRUPTED,
    SUCCESS,
    USAGE_ERROR,
    CommandError,
    login_name,
    print_json,
    print_line,
    print_remark,
    set_up_logging,
)
from pragmatic_ddd_sqlalchemy.errors import is_permission_error
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryOperations,
    DeliveryPage,
    MessageFilter,
    MessagePage,
)
from pragmatic_ddd_sqlalchemy.operations.doctor.timer_checks import OVERDUE_AFTER
from pragmatic_ddd_sqlalchemy.sql import schema_of
from pragmatic_ddd_sqlalchemy.statements.inbox_sql import InboxSql
from pragmatic_ddd_sqlalchemy.store.archives import ARCHIVE_ADVICE, describe_unused, find_archive
from pragmatic_ddd_sqlalchemy.tables import DDL

T = TypeVar("T")

_cli = typer.Typer(
    help="Run the relay and the consumers, and inspect and repair the outbox and subscribers.",
    add_completion=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
_cli.add_typer(dead_letters.cli, name="dead-letters")
_cli.add_typer(subscribers.cli, name="subscribers")
_cli.add_typer(timers.cli, name="timers")
_cli.add_typer(sagas.cli, name="sagas")
_cli.add_typer(history.cli, name="history")
_cli.add_typer(events.cli, name="events")
_cli.add_typer(topics.cli, name="topics")
_cli.add_typer(cdc.cli, name="cdc")
_cli.command()(doctor)
_cli.command()(console)


class LogLevel(enum.StrEnum):
    """The choices of ``--log-level``."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class Status(enum.StrEnum):
    """The choices of ``--status``: those of the outbox, and those of a durable subscriber."""

    PENDING = "PENDING"
    PROCESSING = "PROCESSING"
    SENT = "SENT"
    FAILED = "FAILED"
    SKIPPED = "SKIPPED"
    RETRYING = "RETRYING"
    DONE = "DONE"


# Building the parser takes longer than most commands, and a test suite runs many in one process.
_get_command = functools.cache(typer.main.get_command)


def execute(arguments: Sequence[str]) -> int:
    """Run a command, report any error on one line, and return the exit code."""
    command = _get_command(_cli)
    try:
        if arguments and arguments[0].startswith("-") and arguments[0] not in ("-h", "--help"):
            example = "as in `pragmatic-ddd status --app shop.app:app` (see --help)"
            raise CommandError(f"options follow the command, {example}", USAGE_ERROR)  # noqa: TRY301
        with command_scope():
            code = command.main(
                list(arguments) or ["--help"], "pragmatic-ddd", standalone_mode=False
            )
        sys.stdout.flush()
    except BrokenPipeError:  # as in `| head`; keep the flush at exit from failing too
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILURE
    except Exception as error:  # noqa: BLE001  # the process's outermost frame
        message, code = _explained(error)
        if code == USAGE_ERROR:  # it may repeat a URL that was given in the wrong place
            message = without_credentials(message, arguments)
        print_remark(f"error: {message}")
    return code if isinstance(code, int) else SUCCESS


@_cli.command()
def run(
    *,
    app: options.App = None,
    database: Annotated[str | None, typer.Option(hidden=True)] = None,
    roles: Annotated[
        str | None, typer.Option(help="Any of relay, consume and write. Default: relay,consume.")
    ] = None,
    subscriber: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Run only this durable subscriber or saga. Repeatable."),
    ] = None,
    except_subscriber: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Leave this one to other workers. Repeatable."),
    ] = None,
    once: Annotated[
        bool, typer.Option("--once", help="Send all due messages, apply retention, then exit.")
    ] = False,
    health_port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help="Serve /healthz, /readyz and /metrics on this port."),
    ] = None,
    health_host: Annotated[str, typer.Option(help="The address of that port.")] = "127.0.0.1",
    log_level: Annotated[
        LogLevel, typer.Option(case_sensitive=False, help="The minimum level to log.")
    ] = LogLevel.INFO,
) -> int:
    """Run the relay, the consumers or both."""
    name = app or os.environ.get(APP_VARIABLE)
    if not name or database is not None:
        problem = "run needs --app MODULE:NAME, which defines the database, events and broker"
        raise CommandError(problem, USAGE_ERROR)
    if once and (roles not in (None, "relay") or health_port is not None):
        raise CommandError(
            "--once runs only the relay: omit --health-port and any other role", USAGE_ERROR
        )
    selection = Selection(subscriber or None, except_subscriber or None).keywords()
    if once and selection:
        raise CommandError(
            "--once runs only the relay: omit --subscriber and --except-subscriber", USAGE_ERROR
        )
    roles = "relay,consume" if roles is None else roles

    with contextlib.suppress(OSError, ValueError, AttributeError):  # stderr is not a file
        faulthandler.enable()  # a native crash would otherwise leave no trace
    forced_exit = ForcedExit()

    def prepare(application: Application[Any]) -> Lifecycle:
        check_sqlite_file(application.store.engine)
        set_up_logging(log_level)
        lifecycle = application._lifecycle  # noqa: SLF001  # only this command may force an exit
        lifecycle.forced_exit = forced_exit
        forced_exit.has_unfinished_calls = lifecycle.has_unfinished_calls
        return lifecycle

    async def run_in(lifespan: AsyncLifespan) -> None:
        async with application_in(name, lifespan) as application:
            lifecycle = prepare(application)
            with health_server(health_host, health_port, application.health_response) as serve:
                running = application.lifespan(roles=roles, **selection)
                await lifecycle.run_until_signal(running, serve)

    with forced_exit, command_scope():  # the exit follows the lifespan's clean-up
        result = call_factory(name)
        if needs_loop(result) and not once:  # Application.run would start a second loop
            with ChildSignalReset():
                run_main(run_in(result), may_hang=forced_exit.is_needed)
            return SUCCESS
        application = application_of(name, result)
        prepare(application)
        if once:
            return RelayService(application=application.relay_application()).run_once()
        application.run(roles=roles, health_port=health_port, health_host=health_host, **selection)
        return SUCCESS


@_cli.command()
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
    if as_json:
        items = None if durable is None else list(map(views.subscriber_json, durable))
        others = {
            "subscribers": items,
            "timers": backlog and views.with_seconds(backlog),
            "sagas": None if summaries is None else list(map(views.with_seconds, summaries)),
            "mismatches": None
            if mismatches is None
            else list(map(views.mismatch_json, mismatches)),
        }
        print_json(views.status_json(report) | others)
    else:
        if durable:
            print_line("Outbox")
        views.print_status(report)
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
    is_late = backlog is not None and backlog.oldest_overdue_age >= OVERDUE_AFTER
    is_stuck = any(
        subscriber.failed
        or subscriber.keeps_failing
        or subscriber.unserved
        or subscriber.withdrawn
        or subscriber.state != "active"
        for subscriber in durable or ()
    )
    is_stranded = any(mismatch.is_stranded for mismatch in mismatches or ())
    return FAILURE if check and (report.failed or is_stuck or is_late or is_stranded) else SUCCESS


def _if_permitted(subject: str, read: Callable[[], T], *, is_required: bool) -> T | None:
    try:
        return read()
    except OutboxStoreError as error:
        if is_required or not is_permission_error(error):  # they may be another service's tables
            raise
        print_remark(f"warning: this user may not read the tables of {subject}")
        return None


@_cli.command("list")
def list_messages(
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    statuses: Annotated[
        list[Status] | None,
        typer.Option("--status", case_sensitive=False, help="Filter by status. Repeatable."),
    ] = None,
    unconfirmed: Annotated[
        bool, typer.Option("--unconfirmed", help="Only those that wait for the CDC connector.")
    ] = False,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: options.Since = None,
    until: options.Until = None,
    limit: options.Limit = 50,
    after_id: Annotated[
        int | None, typer.Option(min=0, max=2**63 - 1, help="Continue after this row id.")
    ] = None,
    newest_first: Annotated[
        bool, typer.Option("--newest-first", help="Reverse the order.")
    ] = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """List messages, oldest first."""
    valid = [one.value for one in (OutboxStatus if subscriber is None else DeliveryStatus)]
    if invalid := [one for one in statuses or () if one not in valid]:
        scope = "without" if subscriber is None else "with"
        problem = f"{scope} --subscriber, expected one of {', '.join(valid)}, got {invalid[0]}"
        raise CommandError(f"--status: {problem}", USAGE_ERROR)
    if unconfirmed and subscriber is not None:
        raise CommandError("--unconfirmed applies only to the outbox", USAGE_ERROR)
    page: MessagePage | DeliveryPage
    with opened(app, database, table) as target:
        keys = event_type, aggregate_type, aggregate_id, error
        where = options.filter_of(target.operations.database_time, keys, since, until)
        source = target.messages(subscriber, group)
        if isinstance(source, DeliveryOperations):
            chosen = list(map(DeliveryStatus, statuses or ()))
            page = source.search(
                where, statuses=chosen, limit=limit, after_id=after_id, newest_first=newest_first
            )
        else:
            where = attrs.evolve(
                where, statuses=map(OutboxStatus, statuses or ()), only_unconfirmed=unconfirmed
            )
            page = source.search(where, limit=limit, after_id=after_id, newest_first=newest_first)
        if not page.entries:
            known_names.mention_for_messages(where, target, source)
    if as_json:
        messages = [views.entry_json(one) for one in page.entries]
        print_json({"messages": messages, "next_after_id": page.next_after_id})
    elif not page.entries:
        print_remark("no messages match")
    else:
        views.print_entries(page.entries)
        if page.next_after_id is not None:
            print_remark(f"next page: --after-id {page.next_after_id}")


@_cli.command()
def show(
    message_id: Annotated[str, typer.Argument(metavar="MESSAGE_ID")],
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    context: Annotated[
        int, typer.Option(min=1, max=10_000, help="Messages on each side in the timeline.")
    ] = 10,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Show a message and its aggregate's timeline."""
    with opened(app, database, table) as target:
        detail = target.messages(subscriber, group).message(message_id, context=context)
    if detail is None and subscriber is not None:
        raise CommandError(f"message {message_id} was not found for subscriber {subscriber}")
    if detail is None:
        advice = "for a consumer's dead letter, run `pragmatic-ddd dead-letters show`"
        advice += " or pass --subscriber"
        raise CommandError(f"message {message_id} was not found in the outbox; {advice}")
    if as_json:
        print_json(views.detail_json(detail))
    else:
        views.print_detail(detail)


@_cli.command()
def replay(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    select_all: options.All = False,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: options.Since = None,
    until: options.Until = None,
    retrying: Annotated[
        bool, typer.Option("--retrying", help="With --subscriber, also make retries due now.")
    ] = False,
    out_of_order: Annotated[
        bool,
        typer.Option(
            "--out-of-order", help="Also replay skipped messages, whose successors may be sent."
        ),
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Requeue FAILED messages, by id or by filter."""
    if out_of_order and subscriber is not None:
        problem = "--out-of-order applies only to the outbox: a subscriber's skip is permanent"
        raise CommandError(problem, USAGE_ERROR)
    if retrying and subscriber is None:
        raise CommandError("--retrying needs --subscriber NAME", USAGE_ERROR)
    change = BulkChange("replay", "replayed", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        operations, keys = target.operations, (event_type, aggregate_type, aggregate_id, error)
        where = options.filter_of(operations.database_time, keys, since, until)
        source = target.messages(subscriber, group)
        on_no_match = functools.partial(known_names.mention_for_messages, where, target, source)
        if isinstance(source, DeliveryOperations):
            if source.is_paused_by_operator():
                print_remark(
                    f"subscriber {source.name} is paused by an operator: replayed events wait for "
                    "`pragmatic-ddd subscribers resume`"
                )
            return change.on_deliveries(
                source,
                lambda ids, done: source.replay(ids, on_progress=done),
                message_ids=message_ids,
                where=where,
                select_all=select_all,
                on_no_match=on_no_match,
                include_retrying=retrying,
            )
        return change.on_dead_letters(
            operations,
            lambda ids, done: operations.replay(ids, out_of_order=out_of_order, on_progress=done),
            message_ids=message_ids,
            where=where,
            select_all=select_all,
            on_no_match=on_no_match,
            include_skipped=out_of_order,
        )


@_cli.command()
def skip(
    message_ids: options.MessageIds = None,
    *,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    reason: Annotated[str, typer.Option(help="The reason, which is stored in each row.")],
    by: Annotated[str | None, typer.Option(help="The operator. Default: the login name.")] = None,
    select_all: options.All = False,
    event_type: options.EventType = None,
    aggregate_type: options.AggregateType = None,
    aggregate_id: options.AggregateId = None,
    error: options.Error = None,
    since: options.Since = None,
    until: options.Until = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Abandon FAILED messages to unblock their aggregates.

    With --subscriber, an id may also name a retrying, pending or running event. Ending a running
    handler takes up to a third of durable.lease.
    """
    actor = login_name() if by is None else by
    try:
        check_non_blank("--by", actor)
        check_non_blank("--reason", reason)
    except ValueError as problem:
        raise CommandError(str(problem), USAGE_ERROR) from None
    change = BulkChange("skip", "skipped", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        operations, keys = target.operations, (event_type, aggregate_type, aggregate_id, error)
        where = options.filter_of(operations.database_time, keys, since, until, deletes=True)
        source = target.messages(subscriber, group)
        on_no_match = functools.partial(known_names.mention_for_messages, where, target, source)
        if isinstance(source, DeliveryOperations):
            return change.on_deliveries(
                source,
                lambda ids, done: source.skip(
                    ids, by=actor, reason=reason, only_failed=not message_ids, on_progress=done
                ),
                message_ids=message_ids,
                where=where,
                select_all=select_all,
                on_no_match=on_no_match,
            )
        return change.on_dead_letters(
            operations,
            lambda ids, done: operations.skip(ids, by=actor, reason=reason, on_progress=done),
            message_ids=message_ids,
            where=where,
            select_all=select_all,
            on_no_match=on_no_match,
        )


@_cli.command()
def resend(
    *,
    since: Annotated[str, typer.Option(metavar="TIME", help=f"Sent since: {options.TIME_FORMAT}.")],
    until: Annotated[
        str | None,
        typer.Option(metavar="TIME", help=f"Sent until. {options.WHOLE_DAY} Default: no end."),
    ] = None,
    allow_repeats: Annotated[
        bool, typer.Option("--allow-repeats", help="Even if subscribers may handle events twice.")
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Send SENT messages again after a broker lost them.

    It reaches only part of the history. To apply all past events, declare a read model, and use
    `subscribers rebuild`.
    """
    change = BulkChange("resend", "requeued", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        operations = target.operations
        now = operations.database_time()
        start = parse_time("--since", since, lambda: now)
        end = now if until is None else min(now, parse_time("--until", until, lambda: now))
        first, last = start.isoformat(), end.isoformat()
        if start > end:
            problem = f"--since must not be after --until or now ({last}), got {first}"
            raise CommandError(problem, USAGE_ERROR)
        where = MessageFilter(statuses=[OutboxStatus.SENT], sent_since=start, sent_until=end)
        limit = None if until is None else end
        review = operations.review_resend(start, limit, allow_repeats=allow_repeats)
        for warning in review.warnings:
            print_remark(f"warning: {warning}")
        if not (yes or dry_run):
            print_remark(
                "if you want to fill a read model, use `pragmatic-ddd subscribers rebuild` "
                "instead: resend reaches only part of the history"
            )
        change.run(
            operations.count(where),
            f"messages that were sent from {first} to {last}",
            lambda advance: operations.resend_reviewed(start, limit, advance),
            details={"since": start, "until": end, "archived": review.archived},
            to_continue=f"run resend --since {first}"
            + ("" if limit is None else f" --until {last}")
            + (" --allow-repeats" if allow_repeats else ""),
        )


@_cli.command()
def purge(
    *,
    older_than: Annotated[
        str, typer.Option(metavar="AGE", help="The minimum age of a row, such as 7d.")
    ],
    inbox: Annotated[
        bool, typer.Option("--inbox", help="Purge the inbox instead. Needs --app.")
    ] = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Delete old messages or inbox rows."""
    options.parse_age("--older-than", older_than, deletes=True)  # parse_time also accepts a time
    change = BulkChange("purge", "purged", dry_run=dry_run, is_confirmed=yes, as_json=as_json)
    with opened(app, database, table) as target:
        cutoff = parse_time("--older-than", older_than, target.operations.database_time)
        (_purge_inbox if inbox else _purge_outbox)(target, change, cutoff)


@_cli.command()
def schema(
    *,
    create: Annotated[
        bool, typer.Option("--create", help="Create missing tables, and validate all.")
    ] = False,
    durable: Annotated[
        bool, typer.Option("--durable", help="Include the tables of durable=True.")
    ] = False,
    dialect: Annotated[
        str | None, typer.Option(help="postgresql, mysql, mariadb or sqlite; needs no database.")
    ] = None,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """Print the SQL for the tables, or create them."""
    if dialect is not None and create:
        raise CommandError("--create uses the database's dialect: omit --dialect", USAGE_ERROR)
    if dialect is not None and app is None and database is None:
        tables = default_tables(table)
        if durable:
            tables += pragmatic_ddd_sqlalchemy.durable_tables(tables[0].metadata)
        _print_schema(dialect, tables, as_json=as_json)
        return
    if not (create or app or database or os.getenv(APP_VARIABLE) or os.getenv(DATABASE_VARIABLE)):
        raise CommandError("schema needs --dialect, --database or --app", USAGE_ERROR)
    with opened(app, database, table, must_exist=False) as found:
        added = found.subscribers().tables if durable else ()
        target = attrs.evolve(
            found, tables=list({it.fullname: it for it in (*added, *found.tables)}.values())
        )
        if create:
            _create_schema(target, as_json=as_json)
        else:
            name = dialect or target.operations.store.engine.dialect.name
            _print_schema(name, target.tables, as_json=as_json)


def _explained(error: Exception) -> tuple[str, int]:
    if isinstance(error, CommandError):
        return str(error), error.exit_code
    if isinstance(error, typer.Abort):
        return "interrupted", INTERRUPTED
    # Typer's usage errors come from click or from its own copy, depending on the version.
    if format_message := getattr(error, "format_message", None):
        return f"{format_message()} (see --help)", USAGE_ERROR
    text = with_command_line_fix(describe_error(error), error)
    is_usage_error = isinstance(error, ConfigurationError | MissingDependencyError)
    return text, USAGE_ERROR if is_usage_error else FAILURE


def _age_of(cutoff: dt.datetime, target: Target) -> dt.timedelta:
    """Stores purge by age, and the confirmed cutoff must not move while time passes."""
    return max(target.operations.database_time() - cutoff, dt.timedelta())


def _purge_outbox(target: Target, change: BulkChange, cutoff: dt.datetime) -> None:
    operations = target.operations
    outbox = operations.store.table
    if target.app is None and target.transaction(
        lambda connection: sa.inspect(connection).has_table("outbox_archive", outbox.schema)
    ):
        problem = "this database has an outbox_archive table: pass --app, so that rows are archived"
        raise CommandError(problem, USAGE_ERROR)
    if operations.store.archive is None:
        archive = target.transaction(functools.partial(find_archive, outbox))
        if archive is not None:
            advice = ARCHIVE_ADVICE if target.app else "pass --app, so that rows are archived"
            raise CommandError(f"{describe_unused(archive, outbox)}: {advice}", USAGE_ERROR)

    def delete(advance: Advance) -> int:
        total, count = 0, operations.batch_size
        while count == operations.batch_size:
            age = _age_of(cutoff, target)
            count = operations.store.purge(older_than=age, batch_size=operations.batch_size)
            total += count
            advance(count)
        return total

    where = MessageFilter(statuses=[OutboxStatus.SENT, OutboxStatus.SKIPPED], sent_until=cutoff)
    count = operations.count(where)
    change.run(count, "sent or skipped messages", delete, cutoff=Cutoff("finished", None, cutoff))


def _purge_inbox(target: Target, change: BulkChange, cutoff: dt.datetime) -> None:
    app = target.app
    if app is None:
        raise CommandError("--inbox needs --app MODULE:NAME", USAGE_ERROR)

    async def delete_async(age: dt.timedelta) -> int:
        try:
            return await cast("Application[AsyncEngine]", app).purge_inbox(older_than=age)
        finally:
            await app.engine.dispose()  # its connections belong to this loop

    def delete(_: Advance) -> int:
        age = _age_of(cutoff, target)
        if isinstance(app.engine, AsyncEngine):
            return asyncio.run(delete_async(age))
        return cast("Application[sa.Engine]", app).purge_inbox(older_than=age)

    inbox = next(one for one in target.tables if one.info[DDL] == "inbox_ddl")
    is_in_scope = InboxSql(inbox, app.inbox_namespace).is_in_scope
    query = sa.select(sa.func.count()).where(is_in_scope, inbox.c.handled_at <= cutoff)
    count = target.transaction(lambda connection: connection.execute(query).scalar_one())
    change.run(count, "inbox rows", delete, cutoff=Cutoff("handled", None, cutoff))


def _print_schema(dialect: str, tables: Sequence[sa.Table], *, as_json: bool) -> None:
    try:
        statements = [
            statement
            for table in tables
            for statement in getattr(pragmatic_ddd_sqlalchemy, table.info[DDL])(dialect, table)
        ]
    except ValueError as error:
        raise CommandError(f"--dialect: {error}", USAGE_ERROR) from None
    if as_json:
        print_json({"statements": statements})
    else:
        for line in "\n\n".join(f"{one};" for one in statements).expandtabs(4).splitlines():
            print_line(line.rstrip())


def _create_schema(target: Target, *, as_json: bool) -> None:
    def create(connection: sa.Connection) -> list[str]:
        exists = sa.inspect(connection).has_table
        missing = [one for one in target.tables if not exists(one.name, schema_of(one, connection))]
        for table in missing:
            table.create(connection)
        return [table.fullname for table in missing]

    created = target.transaction(create)
    for table in target.tables:
        target.operations.store.validate_schema(table)
    if as_json:
        print_json({"created": created})
    else:
        print_line(f"created {', '.join(created)}" if created else "all tables exist")
