"""The ``list`` and ``show`` commands."""

import enum
from typing import Annotated

import attrs
import typer

from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli import (
    known_names,
    options,
    views,
)
from pragmatic_ddd_cli.targets import (
    opened,
)
from pragmatic_ddd_cli.terminal import (
    USAGE_ERROR,
    CommandError,
    print_json,
    print_remark,
)
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryOperations,
    DeliveryPage,
    MessagePage,
)


class Status(enum.StrEnum):
    """The choices of ``--status``: those of the outbox, and those of a durable subscriber."""

    PENDING = "PENDING"
    PROCESSING = "PROCESSING"
    SENT = "SENT"
    FAILED = "FAILED"
    SKIPPED = "SKIPPED"
    RETRYING = "RETRYING"
    DONE = "DONE"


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
