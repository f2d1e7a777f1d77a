"""Writes the snapshots in released/ by running a release against real servers.

RELEASING.md has the commands. The tests never run this module.
"""

import datetime as dt
import json
import re
import sys
from pathlib import Path

import pragmatic_ddd
import pragmatic_ddd_sqlalchemy as adapter
from tests.compat import interfaces, public_api
from tests.compat.application import ACCOUNTS, METADATA, Application
from tests.compat.brokers import BROKERS, eventually, publish
from tests.compat.database import dump, restored
from tests.compat.sample import RELEASED, RELEASES, SERIALIZER, releases_since, wire_messages

_DDL = ("ddl", "inbox_ddl", "watermark_ddl", "event_places_ddl", "id_segment_ddl")


def main(release, *names: str):
    tree = Path(pragmatic_ddd.__file__).resolve().parent.parent
    if (tree / "tests").exists():
        sys.exit(f"expected an exported release first on PYTHONPATH, got the checkout {tree}")
    if release not in RELEASES:
        sys.exit(f"expected one of the releases {', '.join(RELEASES)}, got {release}")
    folder = RELEASED / release
    folder.mkdir(exist_ok=True)
    for name in names:
        if name == "api":
            (folder / "public_api.txt").write_text(_public_api(release, tree))
            found = interfaces.interfaces(interfaces.packages_of(tree))
            (folder / "interfaces.txt").write_text(interfaces.as_text(found))
            if _is_at_least(release, "0.3.0"):
                (folder / "events.lock.json").write_bytes(_lock_file())
            continue
        snapshot = _messages(name) if name in BROKERS else _tables(release, name)
        text = json.dumps(snapshot, indent=1, ensure_ascii=False)
        text = re.sub(r'(File \\")[^"]*/', r"\1", text)  # tracebacks contain local directories
        (folder / f"{name}.json").write_text(f"{text}\n", encoding="utf-8")


def _public_api(release, tree):
    """Return the blocks that the snapshot of no earlier release has."""
    earlier = RELEASES[: RELEASES.index(release)]
    return "\n\n".join(public_api.new_blocks(tree, earlier)) + "\n"


def _is_at_least(release, first):
    return release in releases_since(first)


def _lock_file():
    from pragmatic_ddd_orjson.contracts.checker import ContractChecker
    from pragmatic_ddd_orjson.contracts.lock_file import format_lock

    return format_lock(ContractChecker(SERIALIZER).updated({}))


def _messages(name):
    def fail(_):
        raise RuntimeError("handler failed")

    with BROKERS[name]() as broker:
        publish(broker.start(fail), wire_messages())
        eventually(lambda: len(broker.read(broker.dead_letters)) == 2)
        return {
            "events": broker.read(broker.topic),
            "dead_letters": broker.read(broker.dead_letters),
        }


def _tables(release, name):
    functions, writers = _DDL, {"rows": _rows_in_every_state}
    if _is_at_least(release, "0.2.0"):
        functions += ("outbox_archive_ddl",)
        writers["service_rows"] = _service_rows
        if name != "sqlite":
            writers["cdc_rows"] = _cdc_rows
    dialect = "mysql" if name == "mariadb" else name
    statements = [
        statement for function in functions for statement in getattr(adapter, function)(dialect)
    ]
    if _is_at_least(release, "0.3.0"):
        from pragmatic_ddd_sqlalchemy.tables import create_statements
        from tests.compat.workflow import Dunning

        statements += adapter.durable_ddl(dialect) + create_statements(Dunning.__table__, dialect)
        writers["workflow_rows"] = _workflow_rows
    if _is_at_least(release, "0.4.0"):
        from tests.compat.history import JOURNAL

        statements += adapter.rate_limit_ddl(dialect) + adapter.read_model_ddl(dialect)
        statements += create_statements(JOURNAL, dialect)
        writers["history_rows"] = _history_rows
    if _is_at_least(release, "0.5.0"):
        statements += adapter.burst_ddl(dialect)
        writers["burst_rows"] = _burst_rows
    snapshot = {"ddl": [statement.expandtabs(2).splitlines() for statement in statements]}
    for key, write in writers.items():
        with restored(name, snapshot["ddl"], {}) as url:
            snapshot[key] = write(url)
    return snapshot


def _rows_in_every_state(url):
    application = Application(url)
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
    return dump(application.engine, METADATA.sorted_tables)


def _service_rows(url):
    """Write an archived event, a handled event that is due again, and a pending event."""
    from tests.compat.service import Service, purge

    with Service(url) as service:
        service.bill("a", 1)
        service.run_until_handled("a-1")
        purge(service.app.store, 1)
        service.bill("a", 2)
        service.run_until_handled("a-2")
        _resend_the_sent_row(service.app.store)
        service.bill("a", 3)
        return dump(service.app.engine, [ACCOUNTS, *service.metadata.sorted_tables])


def _workflow_rows(url):
    from tests.compat.workflow import Base, Dunning, write_rows

    return dump(write_rows(url), [Dunning.__table__, *adapter.durable_tables(Base.metadata)])


def _history_rows(url):
    from tests.compat.history import METADATA, write_rows

    return dump(write_rows(url), METADATA.sorted_tables)


def _burst_rows(url):
    from tests.compat.burst import METADATA, write_rows

    return dump(write_rows(url), METADATA.sorted_tables)


def _cdc_rows(url):
    """Write a resent row, a confirmed row, a row of switching mode and two unconfirmed rows."""
    application = Application(url, mode="cdc")
    cdc = application.store.cdc
    application.bill("resent", 1)
    cdc.confirm(cdc.waiting_ids())
    application.bill("confirmed", 1)
    unconfirmed = cdc.waiting_ids()
    _resend_the_sent_row(application.store)
    cdc.confirm(unconfirmed)
    Application(url, mode="switching").bill("a", 1)
    application.bill("a", 2)
    application.bill("a", 3)
    return dump(application.engine, METADATA.sorted_tables)


def _resend_the_sent_row(store):
    from pragmatic_ddd_sqlalchemy.operations import OutboxOperations

    operations = OutboxOperations(store)
    now = operations.database_time()
    assert operations.resend(since=now - dt.timedelta(hours=1), until=now) == 1


if __name__ == "__main__":
    main(*sys.argv[1:])
