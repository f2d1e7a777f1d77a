"""Checks whether the stored history can produce a read model, before anything is changed.

Completeness cannot be proved, because row ids and versions both have legitimate gaps.
"""

import datetime as dt
import functools
import json
import shlex
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.outbox_message import OutboxStatus
from pragmatic_ddd_sqlalchemy.durable.transactions import DeliveryTransactions, ITransactions
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.snapshot import Snapshot
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelState
from pragmatic_ddd_sqlalchemy.rows import utc

_SCAN_TIMEOUT = dt.timedelta(hours=1)


@attrs.frozen(kw_only=True)
class RebuildPlan:
    """What a rebuild would do.

    Attributes:
        name: The read model's name.
        tables: The names of the tables that it empties.
        events: The number of past events.
        oldest: When the oldest of them was stored.
        first_row_id: The lowest row id in the history, which is normally 1.
        gaps: The evidence that the result would lack events.
        warnings: The signs that it might be wrong.
    """

    name: str
    tables: tuple[str, ...]
    events: int
    oldest: dt.datetime | None
    first_row_id: int
    gaps: tuple[str, ...]
    warnings: tuple[str, ...]


class _Overview(NamedTuple):
    """What the history holds, including the events that the read model does not handle."""

    first_row_id: int
    unknown_events: list[str]


def long_transactions(engine: sa.Engine, model: ReadModel) -> DeliveryTransactions:
    """Return transactions that may read or empty whole tables. The caller closes them."""
    return DeliveryTransactions(engine, model.durable, lease=2 * _SCAN_TIMEOUT)


def review_history(
    transactions: ITransactions,
    model: ReadModel,
    snapshot: Snapshot,
    on_fetched: Callable[[], object] = lambda: None,
) -> RebuildPlan:
    """Fill a snapshot, and look for signs of missing events.

    Raises:
        SubscriptionError: The read model cannot be loaded until an operator acts.
    """
    transactions.read(model.check_declaration)
    transactions.read(functools.partial(_check_subscriptions, model))
    if missing := transactions.read(model.missing_columns):
        raise SubscriptionError(f"the database lacks {', '.join(missing)}: apply your migrations")
    transactions.read(lambda connection: snapshot.copy(connection, model, on_fetched))
    snapshot.sort()
    # It could be skipped later, or be replayed after its delivery has been purged.
    if (message_id := snapshot.dead_letter()) is not None:
        raise SubscriptionError(
            f"event {message_id} is a dead letter in the outbox: replay or skip it first"
        )
    overview = transactions.read(functools.partial(_read_overview, model))
    warnings = list(_warnings(overview))
    warnings += transactions.read(functools.partial(_former_subscriber_warnings, model))
    if (aggregate := snapshot.aggregate_with_decreasing_version()) is not None:
        warnings.append(
            f"the version of {aggregate} decreases from one event to the next, so its events are "
            "out of order unless it was deleted and created again"
        )
    if (names := snapshot.aggregate_types_with_one_event()) is not None:
        warnings.append(
            f"the aggregate types {names} have raised the same kind of event. If one was renamed "
            "to the other, there is no order between its events under the two names"
        )
    first = snapshot.first()
    return RebuildPlan(
        name=model.name,
        tables=tuple(table.fullname for table in model.tables),
        events=snapshot.count(),
        oldest=None if first is None else utc(first.created_at),
        first_row_id=overview.first_row_id,
        gaps=transactions.read(
            lambda connection: tuple(_gaps(model, overview.unknown_events, connection))
        ),
        warnings=tuple(warnings),
    )


def reject_gaps(model: ReadModel, plan: RebuildPlan) -> None:
    """Raise ``SubscriptionError`` if the history is known to be incomplete."""
    if plan.gaps:
        raise SubscriptionError(
            f"the history is incomplete: {'; '.join(plan.gaps)}. To accept a result without those "
            f"events, run `{model.rebuild_command} --partial`"
        )


def _check_subscriptions(model: ReadModel, connection: sa.Connection) -> None:
    state = ReadModelState(model)
    rows = state.subscriptions.read(connection).rows
    registered = {row["event_type"] for row in rows if row["subscriber"] == model.name}
    if state.read(connection) is None or not registered.issuperset(model.event_types):
        raise SubscriptionError(
            f"no process has run this version of read model {model.name!r}: deploy it first"
        )
    if unhandled := sorted(registered.difference(model.event_types)):
        arguments = shlex.join([model.name, "--event-type", unhandled[0]])
        raise SubscriptionError(
            f"read model {model.name!r} is registered for {unhandled[0]}, which this code does not "
            "handle. If the event was renamed, add that name to its aliases; otherwise finish the "
            f"deploy, or run `pragmatic-ddd subscribers remove {arguments}`"
        )


def _former_subscriber_warnings(model: ReadModel, connection: sa.Connection) -> list[str]:
    """Name the possible former writers of its tables. A subscriber's tables are not stored."""
    rows = ReadModelState(model).subscriptions.read(connection).rows
    names = {row["subscriber"] for row in rows if row["event_type"] in model.topics}
    return [
        f"subscriber {name!r} receives some of the same events, but this code does not declare it. "
        "If it writes to these tables, a rollback would apply events twice: run "
        f"`pragmatic-ddd subscribers remove {shlex.quote(name)}`"
        for name in sorted(names.difference(model.known_subscribers))
    ]


def _gaps(
    model: ReadModel, unknown_events: Collection[str], connection: sa.Connection
) -> Iterator[str]:
    """Find events that were seen before. An erased event keeps its row, so it is not one."""
    delivery = model.durable.deliveries.c
    received = sa.select(sa.func.count(delivery.message_id.distinct())).where(
        delivery.consumer_group == model.group,
        delivery.subscriber.in_(sorted(model.outbox_subscribers)),
        delivery.event_type.in_(model.event_types),
        model.history_lacks(delivery.message_id),
    )
    count, example = connection.execute(
        received.add_columns(sa.func.min(delivery.message_id))
    ).one()
    if count:
        yield (
            f"{count} received event(s), such as {example}, are neither in the outbox nor in its "
            "archive, because they were purged or come from another service"
        )
    first_id = model.states.c.first_message_id
    deleted = sa.select(first_id).where(model.owns(model.states), model.history_lacks(first_id))
    if (message_id := connection.scalar(deleted)) is not None:
        yield f"event {message_id}, with which the previous load began, has been deleted"
    state = ReadModelState(model).read(connection)
    for name in json.loads(state["event_types"]) if state else ():
        if name in unknown_events:
            yield f"the previous load applied {name}, which is no longer an event name or an alias"


def _read_overview(model: ReadModel, connection: sa.Connection) -> _Overview:
    parts = [
        sa.select(
            table.c.event_type, table.c.status, sa.func.min(table.c.id).label("first_id")
        ).group_by(table.c.event_type, table.c.status)
        for table in (model.outbox, model.archive)
    ]
    rows = connection.execute(sa.union_all(*parts)).all()
    stored_names = {row.event_type for row in rows if row.status != OutboxStatus.SKIPPED}
    return _Overview(
        first_row_id=min((row.first_id for row in rows), default=1),
        unknown_events=sorted(stored_names.difference(model.known_events)),
    )


def _warnings(overview: _Overview) -> Iterator[str]:
    if (first_id := overview.first_row_id) > 1:
        yield (
            f"the oldest stored event has the row id {first_id}, so earlier events were probably "
            "purged before archive=True was set, or deleted from the archive"
        )
    if unknown := overview.unknown_events:
        yield (
            f"the history has events that this code does not know: {', '.join(unknown)}. If one "
            "was renamed, add its old name to the event's aliases"
        )
