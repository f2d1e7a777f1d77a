"""Every pooled database connection goes silent at once, while new connections work."""

import datetime as dt
import time

from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.ports import OutboxMessage, Reservation
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import CountingMetrics
from tests.acceptance.faults.figures import Figures
from tests.support.databases import mariadb_engine, outbox_database, postgresql_engine
from tests.support.sqlalchemy.gated_store import behind_a_gate

_AGGREGATES = 4
_EVENTS = 20
_PATIENCE_SECONDS = 90
# The last request that reaches the server. "claim", "mark" and "eager" leave rows locked there.
MOMENTS = {
    "idle": None,
    "pre_ping": None,
    "claim": b"AS expired",
    "mark": b"b.receipt",
    "eager": b"b.receipt",
}


def run(*, quick):
    """Play every moment on both servers; the store timeout is the default for the lease."""
    lease = dt.timedelta(seconds=8 if quick else 60)
    config = OutboxRelayConfig(lease=lease, poll_interval=dt.timedelta(seconds=1))
    scenarios = {}
    for name, engine in (("postgresql", postgresql_engine), ("mariadb", mariadb_engine)):
        for moment in MOMENTS:
            with outbox_database(engine()) as database:
                scenarios[f"{name}.{moment}"] = dict(play(database, moment, config))
    figures = Figures("silent_database")
    figures["lost"] = sum(result["lost"] for result in scenarios.values())
    figures["recovery_s"] = max(result["recovery_s"] for result in scenarios.values())
    figures["recovery_allowed_s"] = lease.total_seconds()
    figures.expect_at_most("recovery_s", lease.total_seconds())
    return {**figures, "scenarios": scenarios}


def play(database, moment, config):
    """Silence the connections at that moment, and wait until every event is marked SENT."""
    publisher, metrics, direct = ScriptedPublisher(), CountingMetrics(), database.store()
    messages = [_message(number) for number in range(_EVENTS)]
    figures = Figures(f"silent_database {database.engine.name} {moment}")
    with behind_a_gate(database, pool_pre_ping=moment == "pre_ping") as (gate, store):
        is_eager = moment == "eager"
        reservation = Reservation(claim_token="eager", grace=config.grace) if is_eager else None
        stored = direct.store(messages, reservation=reservation)
        gate.drop_open_connections(at_request=MOMENTS[moment])
        started = time.monotonic()
        kind = EagerOutboxPublisher if is_eager else OutboxRelay
        with kind(store=store, publisher=publisher, config=config, metrics=metrics) as sender:
            if is_eager:
                sender.announce(stored, reservation)
            while _unsent(direct) and time.monotonic() < started + _PATIENCE_SECONDS:
                time.sleep(0.05)
            figures["recovery_s"] = round(time.monotonic() - started, 2)
        figures["silenced"] = gate.dropped
        figures["leaked_connections"] = store.engine.pool.checkedout()
    arrived = list({message.message_id: message for message in publisher.delivered}.values())
    figures["lost"] = _EVENTS - len(arrived)
    figures["unsent"] = _unsent(direct)
    figures["overtaken"] = sum(
        early.aggregate == late.aggregate and early.aggregate_version > late.aggregate_version
        for index, early in enumerate(arrived)
        for late in arrived[index:]
    )
    for name in ("lost", "unsent", "overtaken", "leaked_connections"):
        figures.expect(name, 0)
    if not (figures["silenced"] and metrics.count("relay_failed")):
        figures.complain("no connection went silent, or no failure was counted")
    return figures


def _unsent(store):
    backlog = store.backlog()
    return backlog.pending + backlog.processing + backlog.failed


def _message(number):
    return OutboxMessage(
        message_id=f"m{number}",
        aggregate_type="shop.order",
        aggregate_id=str(number % _AGGREGATES),
        aggregate_version=number + 1,
        event_type="shop.order.paid",
        payload=b"{}",
    )
