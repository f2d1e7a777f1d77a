"""Finds out whether a service has stopped, from the times that its processes keep advancing."""

import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.rows import utc
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.store.destination_timer import DestinationTimer
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT

# A worker records a heartbeat every 10 seconds, and an idle sender renews its lease within 20.
QUIET_PERIOD = dt.timedelta(seconds=25)

_NEVER = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


def read_heartbeats(
    wiring: Wiring, group: str, connection: sa.Connection
) -> dict[str, dt.datetime]:
    """Return when each kind of process was last active. Any of the tables may be missing."""
    renewals = DestinationTimer(wiring.store.table).lease_renewals(connection)
    heartbeats = {
        "a sender's lease": max(renewals, default=_NEVER),
        "the latest sent event": _latest_send(wiring.store.table, connection),
    }
    subscriptions = wiring.timers.tables.subscriptions
    if has_tables([subscriptions], connection):
        columns = subscriptions.c
        query = sa.select(columns.subscriber, columns.event_type, columns.served_at)
        rows = connection.execute(query.where(columns.consumer_group == group))
        for subscriber, event_type, served_at in rows:
            heartbeats[f"the heartbeat of {subscriber!r} for {event_type}"] = utc(served_at)
    return heartbeats


def time_until_quiet(heartbeats: dict[str, dt.datetime], now: dt.datetime) -> dt.timedelta:
    """Return how long a running process could still take to advance one of the heartbeats."""
    age = max(now - max(heartbeats.values()), dt.timedelta())  # the clock may have stepped back
    return QUIET_PERIOD - age


def _latest_send(outbox: sa.Table, connection: sa.Connection) -> dt.datetime:
    if not has_tables([outbox], connection):
        return _NEVER
    query = sa.select(sa.func.max(outbox.c.sent_at)).where(outbox.c.sent_at < UNCONFIRMED_AT)
    return utc(connection.scalar(query) or _NEVER)
