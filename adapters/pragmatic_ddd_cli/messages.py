"""The ``list`` and ``show`` commands."""

import contextlib
import enum
from collections.abc import Iterable, Sequence
from typing import Annotated

import attrs
import typer

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli import id_listing, known_names, listing, message_views, options
from pragmatic_ddd_cli.scope import scope_of
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError, print_json, print_remark
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryDetail,
    JobPage,
    JobView,
    MessageDetail,
    MessageFilter,
)
from pragmatic_ddd_sqlalchemy.operations.jobs.fields import parse_fields
from pragmatic_ddd_sqlalchemy.operations.jobs.search import parse_cursor
from pragmatic_ddd_sqlalchemy.operations.jobs.views import SCHEDULED_ID_HINT
from pragmatic_ddd_sqlalchemy.operations.nearby_messages import (
    PARTIAL_TIMELINE,
    PartialMessageDetail,
    message_with_neighbors,
)

_FINISHED_ELSEWHERE = "any events from other services that are done or skipped"
# Printed for every search: only a scan of all deliveries could rule out such an event.
_WHERE_TO_FIND = (
    "run `pragmatic-ddd history show ID`, or `pragmatic-ddd list --aggregate ID` without a type"
)


class Status(enum.StrEnum):
    """The choices of ``--status``: those of the outbox, and those of a subscriber."""

    PENDING = "PENDING"
    PROCESSING = "PROCESSING"
    SENT = "SENT"
    FAILED = "FAILED"
    SKIPPED = "SKIPPED"
    RETRYING = "RETRYING"
    DONE = "DONE"


def list_messages(
    *,
    field: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE", help="Search all stages by a field, newest first. Repeatable."
        ),
    ] = None,
    after: Annotated[
        str | None, typer.Option(metavar="CURSOR", help="Continue a search with --field.")
    ] = None,
    subscriber: options.Subscriber = None,
    group: options.Group = None,
    only_outbox: options.Outbox = False,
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
        str | None, typer.Option(metavar="POSITION", help="Continue after a page.")
    ] = None,
    newest_first: Annotated[
        bool, typer.Option("--newest-first", help="Reverse the order.")
    ] = False,
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> None:
    """List jobs and events with their outcomes, oldest first.

    It covers the outbox and all subscribers, so `--status failed` lists every dead letter
    in the database. --status and --error select rows: an event can have one in the outbox, and one
    for each subscriber. Without them, the outbox row stands for the whole event. A search that
    includes finished rows may scan the table.

    The JSON result has `messages`, `next_after_id` and `is_partial`. Pass `next_after_id` as
    --after-id to get the next page. It is `null` on the last page, and otherwise a number or a
    text. `is_partial` is true if the user may not read the subscribers' rows, or if a search by an
    id has reached a limit.

    Each item of `messages` describes the row, whose `subscriber` and `group` are `null` in the
    outbox. It adds three keys. `outcome` is that of the row's subscriber, or else the outcome over
    all subscribers. `fields` has the event's own fields, or is `null` if the payload is
    encrypted, erased or no longer kept. `subscribers` has `subscriber`, `group`, `outcome`, `at`,
    `attempts`, `error`, `reason` and `has_delivery` for each subscriber.

    --unconfirmed selects the messages that wait for the CDC connector. Tables show them as
    `UNCONFIRMED`; in JSON, their `status` is `SENT`, `unconfirmed` is true and `sent_at` is `null`.

    A subscriber's row has a delivery's status, and `topic` and `status_at` instead of
    `unconfirmed`, `sent_at` and `receipt`.

    `--field NAME=VALUE` searches the payloads at all stages, newest first. It cannot be combined
    with --status, --outbox, --unconfirmed, --error or --after-id. Its JSON result has `messages`,
    `next_after` for --after, `stopped_early` and `unreadable`. Of a row's keys, these items have
    only `message_id`, `event_type`, `aggregate_type`, `aggregate_id`, `created_at` and `error`.

    Events from other services are not in the outbox. Once they are done or skipped, `list` has them
    only with --subscriber, --status or --error. A search says so on standard error. `history show`
    lists them.

    If the database user may not read the `durable_…` tables, `list` and `show` print a warning and
    report only the outbox. Scheduled jobs are then missing, and a job that has failed in a
    subscriber is `published`.

    `--aggregate ID` without an option that selects rows, and without --aggregate-type, lists what
    `history show ID` finds, with the same limits. It leaves out the archive, schedules and waiting
    early events, and names the sagas only on standard error. An item without an outbox row has the
    keys of a search with --field, and `null` as its `id` and `status`. Only this search includes
    the jobs that have the id in a field, so pass their message ids to `replay` or `skip`.
    """
    _check_statuses(statuses or (), subscriber, only_outbox=only_outbox, unconfirmed=unconfirmed)
    of_subscriber = subscriber is not None
    of_one_table = {
        "--status": statuses,
        "--outbox": only_outbox,
        "--unconfirmed": unconfirmed,
        "--error": error is not None,
        "--after-id": after_id is not None,
    }
    fields = _checked_fields(
        field or (), after, [name for name, given in of_one_table.items() if given]
    )
    selects_rows = of_subscriber or only_outbox or statuses or unconfirmed or error is not None
    is_of_id = bool(aggregate_id) and not (selects_rows or aggregate_type)
    position = listing.Position.parse(None if is_of_id else after_id, of_subscriber=of_subscriber)
    with opened(app, database, table) as target:
        keys = event_type, aggregate_type, aggregate_id, error
        where = options.filter_of(target.operations.database_time, keys, since, until)
        target.mention_unreadable_tables()
        if fields:
            group = _group_of(target, subscriber, group)
            found = target.jobs(group).search(fields, where, limit=limit, after=after)
            jobs = _of_subscriber(found.jobs, subscriber)
            _print_search(attrs.evolve(found, jobs=tuple(jobs.values())), as_json=as_json)
            return
        scope = scope_of(target, subscriber, group, only_outbox=only_outbox)
        if is_of_id:
            id_listing.print_page(
                target.jobs(group),
                where,
                limit=limit,
                after=after_id,
                newest_first=newest_first,
                is_denied=scope.is_denied,
                as_json=as_json,
            )
            return
        where = attrs.evolve(where, only_unconfirmed=unconfirmed)
        rows, end = listing.read_page(
            scope, where, statuses or (), limit=limit, after=position, newest_first=newest_first
        )
        if not rows:
            known_names.mention_for_messages(where, target, scope.source)
        rows = listing.with_views(rows, target, group)
    next_after_id = end and end.printed(of_subscriber=of_subscriber)
    if as_json:
        page = {"messages": [row.as_json() for row in rows], "next_after_id": next_after_id}
        print_json(page | {"is_partial": scope.is_denied})
    elif not rows:
        print_remark("no messages match")
    else:
        listing.print_rows(rows, of_subscriber=of_subscriber)
    if not selects_rows and (where != MessageFilter() or not rows):
        print_remark(f"not included: {_FINISHED_ELSEWHERE}; {_WHERE_TO_FIND}")
    if next_after_id is not None and not as_json:
        print_remark(f"next page: --after-id {next_after_id}")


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
    """Show what has happened to a job or event.

    It prints the outcome of a job or event for each subscriber, with what it waits for and
    the errors of its last attempts. The outbox row and its aggregate's timeline follow, with
    --context messages on each side. In JSON, `payload` is the stored text, and each item of
    `subscribers` adds `traceback`.

    If a large outbox has no index on `aggregate_id`, the timeline has only the sent events within
    50,000 row ids of this one. A remark says so, and the JSON result adds `timeline_is_partial`.

    With --subscriber, it shows that subscriber's delivery instead of the outbox row, and adds
    `traceback` and `waits_for`, the subscribers in `depends_on` that have not finished this event.
    A `DONE` delivery keeps no payload, headers or traceback. If there is no such row, as for a
    scheduled job, the result has only the keys of a search with --field.

    The payload of another service's event is not kept after handling. To read it, run `show` with
    the same id in the service that published it.

    Like `list`, it reports only the outbox if the database user may not read the durable tables.
    """
    detail: MessageDetail | DeliveryDetail | None
    with opened(app, database, table) as target:
        target.mention_unreadable_tables()
        group = _group_of(target, subscriber, group)
        if subscriber is None:
            detail = message_with_neighbors(target.operations, message_id, context=context)
        else:
            deliveries = target.subscribers(group).named(subscriber)
            detail = deliveries.message(message_id, context=context)
        found = target.jobs(group).find(message_id)
        view = _of_subscriber([found] if found else [], subscriber).get(message_id)
        if view is None:
            raise CommandError(_not_found(target, message_id, subscriber))
        views = _views_of(detail.timeline if detail else (), target, subscriber, group)
    if as_json:
        print_json(message_views.detail_json(view, detail, views))
    elif detail is None:
        message_views.print_job(view, is_in_outbox=False)
        message_views.print_all_fields(view)
    else:
        message_views.print_job(view, is_in_outbox=isinstance(detail, MessageDetail))
        message_views.print_detail(detail, views)
    if isinstance(detail, PartialMessageDetail):
        print_remark(PARTIAL_TIMELINE)


def _check_statuses(
    statuses: Sequence[Status], subscriber: str | None, *, only_outbox: bool, unconfirmed: bool
) -> None:
    valid = [status.value for status in (OutboxStatus if subscriber is None else DeliveryStatus)]
    invalid = [status for status in statuses if status not in valid]
    if invalid and (only_outbox or subscriber is not None):
        option = "--outbox" if subscriber is None else "--subscriber"
        problem = f"with {option}, expected one of {', '.join(valid)}, got {invalid[0]}"
        raise CommandError(f"--status: {problem}", USAGE_ERROR)
    if unconfirmed and subscriber is not None:
        raise CommandError("--unconfirmed applies only to the outbox", USAGE_ERROR)


def _checked_fields(
    texts: Sequence[str], after: str | None, conflicts: Sequence[str]
) -> dict[str, str]:
    if not texts:
        if after is not None:
            problem = "--after continues a search with --field; for other pages, pass --after-id"
            raise CommandError(problem, USAGE_ERROR)
        return {}
    if conflicts:
        problem = f"--field searches all stages, and {conflicts[0]} applies to one: omit it"
        raise CommandError(problem, USAGE_ERROR)
    try:
        if after is not None:
            parse_cursor(after)
    except ValueError:
        problem = (
            f"--after: expected the value that the previous search printed, got {short_repr(after)}"
        )
        raise CommandError(problem, USAGE_ERROR) from None
    try:
        return parse_fields(texts)
    except ValueError as error:
        raise CommandError(f"--field: {error}", USAGE_ERROR) from None


def _print_search(page: JobPage, *, as_json: bool) -> None:
    if as_json:
        result = attrs.asdict(page, recurse=False)
        print_json({"messages": list(map(message_views.job_json, result.pop("jobs"))), **result})
    elif page.jobs:
        message_views.print_jobs(page.jobs)
    elif page.next_after is None:
        print_remark("no messages match")
    print_remark(f"not searched: {_FINISHED_ELSEWHERE}; {_WHERE_TO_FIND}")
    if as_json:
        return
    if page.unreadable:
        print_remark(
            f"warning: {page.unreadable} payloads could not be read, so they were not searched; "
            "if they are encrypted, filter by --type, --aggregate or --since instead"
        )
    if page.stopped_early:
        print_remark(f"the search stopped early; for older rows, add --after {page.next_after}")
    elif page.next_after is not None:
        print_remark(f"next page: --after {page.next_after}")


def _group_of(target: Target, subscriber: str | None, group: str | None) -> str | None:
    """Return the group of a subscriber, which must exist, or else ``--group``."""
    return group if subscriber is None else target.subscribers(group).named(subscriber).group


def _views_of(
    entries: Sequence[message_views.Entry],
    target: Target,
    subscriber: str | None,
    group: str | None,
) -> dict[str, JobView]:
    views = target.jobs(group).find_all(entry.message.message_id for entry in entries)
    return _of_subscriber(views.values(), subscriber)


def _of_subscriber(views: Iterable[JobView], subscriber: str | None) -> dict[str, JobView]:
    """Return the views by id. With a subscriber, each has only that subscriber's outcome."""
    narrowed = (view if subscriber is None else view._of_subscriber(subscriber) for view in views)  # noqa: SLF001
    return {view.message_id: view for view in narrowed if view is not None}


def _not_found(target: Target, message_id: str, subscriber: str | None) -> str:
    with contextlib.suppress(OutboxStoreError):  # this user may not read the timers
        if subscriber is None and target.timers.find(message_id) is not None:
            return f"{message_id} is a schedule or an early event: run `pragmatic-ddd timers show`"
    if subscriber is not None:
        return f"message {message_id} was not found for subscriber {subscriber}"
    return (
        f"message {message_id} was not found: it may have been purged, or the application has "
        f"cancelled or replaced its timer; {SCHEDULED_ID_HINT}; for a consumer's dead letter, run "
        "`pragmatic-ddd dead-letters show`"
    )
