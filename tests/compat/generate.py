"""Writes the snapshots in released/ by running a release against real servers.

docs/reference/compatibility.md has the commands. The tests never run this module.
"""

import datetime as dt
import json
import re
import sys
import tempfile
from pathlib import Path

import sqlalchemy as sa

import pragmatic_ddd
import pragmatic_ddd_sqlalchemy as adapter
from tests.compat import public_api
from tests.compat.application import METADATA, OUTBOX, Application
from tests.compat.brokers import BROKERS, publish, wait_until
from tests.compat.sample import RELEASED, wire_messages
from tests.databases import own_database

_DDL = (
    adapter.ddl,
    adapter.inbox_ddl,
    adapter.watermark_ddl,
    adapter.event_places_ddl,
    adapter.id_segment_ddl,
)


def main(names):
    tree = Path(pragmatic_ddd.__file__).resolve().parent.parent
    if (tree / "tests").exists():
        sys.exit(f"expected an exported release first on PYTHONPATH, got the checkout {tree}")
    for name in names:
        if name == "api":
            (RELEASED / "public_api.txt").write_text(public_api.snapshot(tree))
            continue
        snapshot = _messages(name) if name in BROKERS else _tables(name)
        text = json.dumps(snapshot, indent=1, ensure_ascii=False)
        (RELEASED / f"{name}.json").write_text(f"{text}\n", encoding="utf-8")


def _messages(name):
    def fail(_):
        raise RuntimeError("handler failed")

    with BROKERS[name]() as broker:
        publish(broker.start(fail), wire_messages())
        wait_until(lambda: len(broker.read(broker.dead_letters)) == 2)
        return {
            "events": broker.read(broker.topic),
            "dead_letters": broker.read(broker.dead_letters),
        }


def _tables(name):
    with tempfile.TemporaryDirectory() as folder, own_database(name, Path(folder)) as url:
        application = Application(url)
        statements = [each for ddl in _DDL for each in ddl(application.engine.dialect.name)]
        application.create_tables(statements)
        _write_every_state(application)
        with application.engine.connect() as connection:
            rows = {table.name: _rows(connection, table) for table in METADATA.sorted_tables}
    return {"ddl": [each.expandtabs(2).splitlines() for each in statements], "rows": rows}


def _write_every_state(application):
    application.bill("sent", 1)
    application.relay()

    application.is_failing = True
    for account, version in [("failed", 1), ("failed", 2), ("skipped", 1)]:
        application.bill(account, version)
    application.relay(max_attempts=1)
    application.store.skip(["skipped-1"], by="operator", reason="obsolete")

    application.is_failing = False
    application.bill("claimed", 1)
    [claimed] = application.store.claim_pending(batch_size=1, lease=dt.timedelta(minutes=5))
    application.events.publish_stored(claimed.message)

    application.is_failing = True
    application.bill("retried", 1)
    application.relay()
    application.bill("pending", 1)

    application.allocator.create("invoice")
    application.next_id()


def _rows(connection, table):
    """Return the rows as the driver reads them. The outbox assigns its ids again on insert."""
    columns = ", ".join(column.name for column in table.c if column is not OUTBOX.c.id)
    order = ", ".join(column.name for column in table.primary_key)
    rows = connection.execute(sa.text(f"SELECT {columns} FROM {table.name} ORDER BY {order}"))
    return [{name: _in_the_past(name, row[name]) for name in row} for row in rows.mappings()]


def _in_the_past(column, value):
    """Move timestamps to 2020, so that leases and backoffs have expired by any clock."""
    return re.sub(r"^\d{4}", "2020", str(value)) if value and column.endswith("_at") else value


if __name__ == "__main__":
    main(sys.argv[1:])
