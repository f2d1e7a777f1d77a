"""Compares the responses, the orders, the outbox and what the subscribers wrote."""

import collections
import itertools
import re
from collections.abc import Mapping, Sequence

import attrs
import sqlalchemy as sa

from examples.checkout.database import metadata
from examples.checkout.orders.infrastructure.tables import (
    order_list,
    shop_checkout,
    shop_order,
    shop_order_line,
)
from tests.acceptance.e2e.web.clients import NO_RESPONSE
from tests.acceptance.e2e.web.server import CANCELLED, journal

outbox_message = metadata.tables["outbox_message"]

# The figures that must be zero.
VIOLATIONS = (
    "unsent",
    "not_applied",
    "applied_twice",
    "applied_without_event",
    "out_of_order",
    "orders_unlike_their_events",
    "accepted_without_event",
    "rejected_with_event",
    "unexpected_responses",
    "wrong_checkouts",
    "wrong_order_list_rows",
    "open_transactions",
)

_OPEN_TRANSACTIONS = sa.text(
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
    "AND state LIKE 'idle in transaction%' AND state_change < now() - interval '2 s'"
)


@attrs.frozen
class _State:
    """An order, either as stored or as its events describe it."""

    versions: list[int]
    skus: list[str]
    status: str


def audit(connection: sa.Connection, statuses: Mapping[str, int]) -> dict[str, int]:
    """Return the figures of a finished run, given the HTTP status of each request."""
    events = connection.execute(sa.select(outbox_message).order_by(outbox_message.c.id)).all()
    of_orders = [event for event in events if event.aggregate_type == "shop.order"]
    return {
        **_requests(statuses, {_marker(event) for event in of_orders}),
        "committed": len(events),
        "unsent": sum(event.status != "SENT" for event in events),
        **_deliveries(connection, {event.message_id for event in events}),
        **_orders(connection, of_orders),
        "open_transactions": connection.execute(_OPEN_TRANSACTIONS).scalar_one(),
    }


def _requests(statuses: Mapping[str, int], committed: set[str]) -> dict[str, int]:
    accepted, rejected, cancelled, unanswered = (
        {marker for marker, status in statuses.items() if status in wanted}
        for wanted in ([200, 201], [409], [CANCELLED], [NO_RESPONSE])
    )
    return {
        "requests": len(statuses),
        "accepted": len(accepted),
        "rejected": len(rejected),
        "without_response": len(unanswered),
        "cancelled": len(cancelled),
        "cancelled_but_committed": len(cancelled & committed),
        "accepted_without_event": len(accepted - committed),
        "rejected_with_event": len(rejected & committed),
        "unexpected_responses": len(statuses) - len(accepted | rejected | cancelled | unanswered),
    }


def _deliveries(connection: sa.Connection, committed: set[str]) -> dict[str, int]:
    rows = connection.execute(sa.select(journal).order_by(journal.c.aggregate, journal.c.id)).all()
    applied = {row.event_id for row in rows}
    return {
        "applied": len(rows),
        "not_applied": len(committed - applied),
        "applied_twice": len(rows) - len(applied),
        "applied_without_event": len(applied - committed),
        "out_of_order": sum(
            row.aggregate == following.aggregate and row.version > following.version
            for row, following in itertools.pairwise(rows)
        ),
    }


def _orders(connection: sa.Connection, events: Sequence[sa.Row]) -> dict[str, int]:
    skus, histories = collections.defaultdict(list), collections.defaultdict(list)
    for line in connection.execute(sa.select(shop_order_line).order_by(shop_order_line.c.position)):
        skus[line.order_id].append(line.sku)
    for event in events:
        histories[event.aggregate_id].append(event)
    orders = connection.execute(sa.select(shop_order)).all()
    stored = {
        order.id: _State(list(range(1, order.version + 1)), skus[order.id], order.status)
        for order in orders
    }
    replayed = {order_id: _replay(history) for order_id, history in histories.items()}
    submitted = {order.id for order in orders if order.status == "submitted"}
    listed = connection.execute(sa.select(order_list.c["order_id", "version", "status"]))
    return {
        "orders": len(orders),
        "orders_unlike_their_events": sum(
            stored.get(order_id) != replayed.get(order_id) for order_id in stored | replayed
        ),
        "wrong_checkouts": len(submitted ^ set(connection.scalars(sa.select(shop_checkout.c.id)))),
        "wrong_order_list_rows": len(
            {(order.id, order.version, order.status) for order in orders} ^ set(map(tuple, listed))
        ),
    }


def _replay(events: Sequence[sa.Row]) -> _State:
    kinds = [event.event_type.removeprefix("shop.order.") for event in events]
    return _State(
        versions=[event.aggregate_version for event in events],
        skus=[
            _marker(event)
            for event, kind in zip(events, kinds, strict=True)
            if kind in ("placed", "line-added")
        ],
        status="placed" if kinds[-1] == "line-added" else kinds[-1],
    )


def _marker(event: sa.Row) -> str:
    return re.findall(r"request-\d+", event.payload)[0]
