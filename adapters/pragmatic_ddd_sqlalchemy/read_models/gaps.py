"""Finds the reasons why a load may not reproduce a read model.

Completeness cannot be proved, because row ids and versions both have legitimate gaps.

The history counts as starting late if its lowest row id is above 1, or above
``auto_increment_increment`` on MySQL and MariaDB. A first transaction that was rolled back also
causes that. An earlier partial rebuild does not exempt later ones.
"""

import json
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.read_models.definition import ReadModel
from pragmatic_ddd_sqlalchemy.read_models.history import History
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelPhase, StateRow


def missing_events(
    model: ReadModel, state: StateRow, history: History, connection: sa.Connection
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
    for name in json.loads(state["event_types"]):
        if name in history.unknown_events:
            yield f"the previous load applied {name}, which is no longer an event name or an alias"


def unexplained_rows(state: StateRow, history: History, *, has_events: bool) -> Iterator[str]:
    """Find the reasons why the rows in the tables may have another source than the history."""
    if state["first_row_id"] is None:
        yield "the read model has never been loaded, so the origin of its rows is unknown"
    if not has_events:
        yield "the tables have rows, but the history has none of the read model's events"
    if history.starts_late:
        reason = f"the history starts late, at row id {history.first_row_id}"
        if state["first_row_id"] == history.first_row_id:
            reason += ", as it did for the previous load"
        yield reason
    # During a load, the column counts the events of that load instead.
    loaded = 0 if state["phase"] == ReadModelPhase.LOADING else state["events"]
    remaining = sum(history.counts.get(name, 0) for name in json.loads(state["event_types"]))
    if remaining < loaded:
        yield f"the previous load applied {loaded} event(s), but the history has only {remaining}"
