"""Checks whether the stored history can produce a read model, before anything is changed."""

import datetime as dt
import functools
import shlex
from collections.abc import Callable, Iterator, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions, ITransactions
from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.gaps import missing_events, unexplained_rows
from pragmatic_ddd_sqlalchemy.read_models.history import (
    History,
    read_history,
    unknown_events_problem,
)
from pragmatic_ddd_sqlalchemy.read_models.snapshot import Snapshot
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelState, StateRow
from pragmatic_ddd_sqlalchemy.rows import utc

_SCAN_TIMEOUT = dt.timedelta(hours=1)
# Failed commits and restarts of the database leave a few ids unused.
_USUAL_MISSING_IDS = 10
_USUAL_MISSING_SHARE = 0.1


@attrs.frozen(kw_only=True)
class RebuildPlan:
    """What a rebuild would do.

    Attributes:
        name: The read model's name.
        tables: The names of the tables that it empties.
        rows: The number of rows that it deletes from each of them.
        events: The number of past events.
        oldest: When the oldest of them was stored.
        first_row_id: The lowest row id in the history, which is normally 1.
        history_start: When the oldest event of any type was stored, unless the history is empty.
        gaps: The reasons why the result may lack events or rows. They require ``partial=True``.
        warnings: The other signs that it might be wrong.
    """

    name: str
    tables: tuple[str, ...]
    rows: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    events: int
    oldest: dt.datetime | None
    first_row_id: int
    history_start: dt.datetime | None = None
    gaps: tuple[str, ...]
    warnings: tuple[str, ...]


def describe_rows(plan: RebuildPlan) -> str:
    """Return the number of rows in each table, in words."""
    return ", ".join(
        f"{count} {'row' if count == 1 else 'rows'} of {table}"
        for table, count in plan.rows.items()
    )


def describe_start(plan: RebuildPlan) -> str:
    """Return a sentence that says where the history starts."""
    if plan.history_start is None:
        return "The history is empty"
    start = f"{plan.history_start:%Y-%m-%dT%H:%M:%SZ}"
    return f"The history starts at {start}, with row id {plan.first_row_id}"


def long_transactions(engine: sa.Engine, model: ReadModel) -> DeliveryTransactions:
    """Return transactions that may read or empty whole tables. The caller closes them."""
    return DeliveryTransactions(engine, model.durable, lease=2 * _SCAN_TIMEOUT)


def review_history(
    transactions: ITransactions,
    model: ReadModel,
    snapshot: Snapshot,
    on_fetched: Callable[[], object] = lambda: None,
    *,
    is_rebuild: bool = True,
) -> RebuildPlan:
    """Fill a snapshot, and look for signs that it cannot reproduce the tables.

    Raises:
        SubscriptionError: The read model cannot be loaded until an operator acts.
    """
    transactions.read(model.check_declaration)
    state = transactions.read(functools.partial(_read_deployed_state, model))
    if missing := transactions.read(model.missing_columns):
        raise SubscriptionError(f"the database lacks {', '.join(missing)}: apply your migrations")
    # Before the snapshot, which then has the event of every row that a running worker has written.
    rows = transactions.read(functools.partial(_count_rows, model))
    transactions.read(lambda connection: snapshot.copy(connection, model, on_fetched))
    snapshot.sort()
    # It could be skipped later, or be replayed after its delivery has been purged.
    if (message_id := snapshot.dead_letter()) is not None:
        raise SubscriptionError(
            f"event {message_id} is a dead letter in the outbox: replay or skip it first"
        )
    history = transactions.read(functools.partial(read_history, model))
    first = snapshot.first()
    gaps = transactions.read(
        lambda connection: list(missing_events(model, state, history, connection))
    )
    if any(rows.values()):
        gaps += unexplained_rows(state, history, has_events=first is not None)
    if is_rebuild:
        gaps += model.shared_tables
    warnings = [
        *_history_warnings(model, history),
        *transactions.read(functools.partial(_former_subscriber_warnings, model)),
        *_content_warnings(snapshot, rows),
        *_order_warnings(snapshot),
    ]
    return RebuildPlan(
        name=model.name,
        tables=tuple(rows),
        rows=rows,
        events=snapshot.count(),
        oldest=None if first is None else utc(first.created_at),
        first_row_id=history.first_row_id,
        history_start=history.start,
        gaps=tuple(gaps),
        warnings=tuple(warnings),
    )


def reject_gaps(model: ReadModel, plan: RebuildPlan) -> None:
    """Raise ``SubscriptionError`` if the result may lack events or rows."""
    if not plan.gaps:
        return
    reasons = "; ".join(plan.gaps)
    command = f"`{model.rebuild_command} --partial`"
    if not any(plan.rows.values()):
        raise SubscriptionError(
            f"the history is incomplete: {reasons}. The tables are empty. To accept a result that "
            f"may lack events, run {command}"
        )
    raise SubscriptionError(
        f"a rebuild would delete {describe_rows(plan)}, which the history may not recreate: "
        f"{reasons}. {describe_start(plan)}. The tables are unchanged. To compare the results "
        "first, declare a second read model with a new name and new tables. Only if you accept "
        f"losing rows permanently, back up the tables and run {command}"
    )


def _read_deployed_state(model: ReadModel, connection: sa.Connection) -> StateRow:
    """Return the read model's row, after checking that it is registered as this code declares."""
    state = ReadModelState(model)
    rows = state.subscriptions.read(connection).rows
    registered = {row["event_type"] for row in rows if row["subscriber"] == model.name}
    state_row = state.read(connection)
    if state_row is None or not registered.issuperset(model.event_types):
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
    return state_row


def _count_rows(model: ReadModel, connection: sa.Connection) -> dict[str, int]:
    count = sa.select(sa.func.count())
    return {
        table.fullname: connection.execute(count.select_from(table)).scalar_one()
        for table in model.tables
    }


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


def _history_warnings(model: ReadModel, history: History) -> Iterator[str]:
    if history.starts_late:
        yield (
            f"the oldest stored event has the row id {history.first_row_id}, so earlier events "
            "were probably purged before archive=True was set, or deleted from the archive"
        )
    stored = sum(history.counts.values())
    if history.missing_ids > max(_USUAL_MISSING_IDS, _USUAL_MISSING_SHARE * stored):
        yield (
            f"about {history.missing_ids} row ids are missing between the {stored} stored events. "
            "If those events were purged or deleted, their effects are lost"
        )
    if unknown := unknown_events_problem(model, history):
        yield f"{unknown.problem}; {unknown.fix}"


def _content_warnings(snapshot: Snapshot, rows: Mapping[str, int]) -> Iterator[str]:
    if erased := snapshot.count_erased():
        yield (
            f"{erased} erased event(s) are left out, so their effects are lost, and the handlers "
            "must accept later events of their aggregates without them"
        )
    # The tables of a load are not stored, so nothing else shows that one was listed afterwards.
    events = snapshot.count() + erased
    for table, count in rows.items():
        if 0 < events < count:
            yield (
                f"table {table} has {count} rows, but the history has only {events} event(s): "
                "make sure that the read model has written all of those rows"
            )


def _order_warnings(snapshot: Snapshot) -> Iterator[str]:
    if (aggregate := snapshot.aggregate_with_decreasing_version()) is not None:
        yield (
            f"the version of {aggregate} decreases from one event to the next, so its events are "
            "out of order unless it was deleted and created again"
        )
    if (names := snapshot.aggregate_types_with_one_event()) is not None:
        yield (
            f"the aggregate types {names} have raised the same kind of event. If one was renamed "
            "to the other, there is no order between its events under the two names"
        )
