"""Compares what the customers did with each service's own rows and published events."""

import collections
import datetime as dt
import json
from collections.abc import Mapping

import attrs
import sqlalchemy as sa

TIMEOUT = dt.timedelta(seconds=5)
# The figures that must be zero, and those that must not be.
VIOLATIONS = ("unfinished", "ended_twice", "fired_early", "wrong_outcome", "leftover_rows")
EXERCISED = ("races_won_by_payment", "races_won_by_timeout", "shipping_refunds", "never_paid")

_STATES = {
    "orders": "SELECT id, status FROM shop_order",
    "payments": "SELECT id, status FROM shop_payment",
    "shipping": "SELECT id, tracking_code IS NOT NULL FROM shop_shipment",
}
_EVENTS = "SELECT aggregate_id, event_type, payload FROM outbox_message"
# A timeout is the only delivery without a topic, and is created when its timer fires.
_FIRED = "SELECT aggregate_id, created_at FROM durable_delivery WHERE topic = ''"
_LEFTOVERS = """SELECT (SELECT count(*) FROM durable_timer WHERE outbox <> '(destination)')
    + (SELECT count(*) FROM durable_saga WHERE status <> 'COMPLETED')
    + (SELECT count(*) FROM durable_delivery WHERE status <> 'DONE')
    + (SELECT count(*) FROM outbox_message WHERE status <> 'SENT')"""

Events = dict[str, list[dict[str, str]]]  # one order's payloads, by event name


@attrs.frozen
class Plan:
    """What a customer does. ``pays`` is ``promptly``, ``racing`` or ``never``."""

    pays: str
    is_deliverable: bool


def audit(engines: Mapping[str, sa.Engine], plans: Mapping[str, Plan]) -> dict[str, int]:
    """Return the figures, given each service's database and the plan of each submitted order."""
    events: dict[str, Events] = collections.defaultdict(lambda: collections.defaultdict(list))
    figures, states = collections.Counter(orders=len(plans)), []
    for service, query in _STATES.items():
        with engines[service].connect() as connection:
            states.append(dict(connection.exec_driver_sql(query).tuples().all()))
            figures["leftover_rows"] += connection.exec_driver_sql(_LEFTOVERS).scalar_one()
            for order, name, payload in connection.exec_driver_sql(_EVENTS):
                events[order][name.removeprefix("shop.")].append(json.loads(payload))
            for order, at in connection.exec_driver_sql(_FIRED):
                events[order]["timer fired"].append({"occurred_at": at.isoformat()})
    for order, plan in plans.items():
        figures.update(
            judge(plan, events[order], tuple(by_order.get(order) for by_order in states))
        )
    return dict(figures)


def judge(plan: Plan, events: Events, states: tuple[object, ...]) -> dict[str, bool]:
    """Return the figures that one order counts for."""
    endings = events["checkout.succeeded"] + events["checkout.failed"]
    closings = events["order.shipped"] + events["order.cancelled"]
    timeouts = [event for event in events["checkout.failed"] if "overdue" in event["reason"]]
    expected: tuple[object, ...]
    if plan.pays == "never":
        expected = "cancelled", "cancelled", None
    elif timeouts:
        expected = "cancelled", "refunded", None
    elif plan.is_deliverable:
        expected = "shipped", "received", True
    else:
        expected = "cancelled", "refunded", False
    refunds = len(events["payment.refunded"])
    return {
        "unfinished": not (endings and closings),
        "ended_twice": max(map(len, [endings, closings, *events.values()])) > 1,
        # The saga creates its request just before it schedules the timeout.
        "fired_early": any(
            _time(event) - _time(events["checkout.payment-requested"][0]) < TIMEOUT
            for event in timeouts + events["timer fired"]
        ),
        "wrong_outcome": states != expected
        or refunds != ("refunded" in expected)
        or bool(timeouts and (events["checkout.shipment-requested"] or not events["timer fired"])),
        "prompt_but_timed_out": plan.pays == "promptly" and bool(timeouts),
        "races_won_by_payment": plan.pays == "racing"
        and bool(events["checkout.shipment-requested"]),
        "races_won_by_timeout": plan.pays == "racing" and bool(timeouts),
        "received_but_timed_out": bool(timeouts and events["payment.received"]),
        "shipping_refunds": bool(refunds and events["shipment.rejected"]),
        "never_paid": plan.pays == "never",
    }


def _time(payload: dict[str, str]) -> dt.datetime:
    return dt.datetime.fromisoformat(payload["occurred_at"])
