"""A service that reads another's Redis stream, in snapshots from 1.0.0rc3."""

import datetime as dt
import json

import sqlalchemy as sa

from pragmatic_ddd_app import Router
from tests.compat.application import billing_service
from tests.compat.brokers import Redis, eventually, publish
from tests.compat.database import dump
from tests.compat.sample import ENCODING, Billed, billed
from tests.support import servers

METADATA = sa.MetaData()
# Stands for the name of the stream, which differs between runs.
_TOPIC = "TOPIC"


def ledger_service(url, topic, handled):
    router = Router()

    @router.subscriber("ledger", topic=topic, start="earliest")
    def ledger(event: Billed):
        handled.append(event.event_id)

    return billing_service(
        url, METADATA, broker=servers.redis_url(), topic=f"{topic}-own", routers=[router]
    )


def send(redis, *versions: int):
    events = [billed("a", version) for version in versions]
    messages = [ENCODING.encode(event, aggregate_type="compat.account") for event in events]
    publish(redis.start(), messages)


def write_snapshot(url):
    """Read two events; return the rows without their deliveries, and the stream's entries."""
    handled = []
    with Redis() as redis:
        send(redis, 1, 2)
        with ledger_service(url, redis.topic, handled) as app:
            eventually(lambda: len(handled) == 2)
            assert app.wait_until_idle(dt.timedelta(seconds=60))
        # Without the deliveries, only the position keeps the events from being handled again.
        tables = [table for table in METADATA.sorted_tables if table.name != "durable_delivery"]
        snapshot = {"rows": dump(app.engine, tables), "stream": redis.client.xrange(redis.topic)}
        return _replace(snapshot, redis.topic, _TOPIC)


def restore_stream(snapshot, redis):
    """Add the entries with their original ids, and return the rows that refer to them."""
    for entry_id, fields in snapshot["stream"]:
        redis.client.xadd(redis.topic, fields, id=entry_id)
    return _replace(snapshot["rows"], _TOPIC, redis.topic)


def _replace(value, old, new):
    return json.loads(json.dumps(value).replace(old, new))
