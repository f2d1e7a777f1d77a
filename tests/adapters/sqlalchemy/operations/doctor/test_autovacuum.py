"""The autovacuum settings that ``doctor`` suggests shorten the polls after a backlog."""

import re

import pytest
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import A_MINUTE
from pragmatic_ddd_sqlalchemy import outbox_table
from pragmatic_ddd_sqlalchemy.backends.postgresql import autovacuum
from tests.adapters.sqlalchemy.operations.shop import Shop
from tests.services.disposable import disposable
from tests.support.durable.service import Step, an_app, on_postgresql, rows
from tests.support.durable.store_steps import claim
from tests.support.script import ROOT
from tests.support.shared_tables import drop_own_tables
from tests.support.waiting import eventually

ROWS = 40_000
BACKLOG = 1000  # too few for the default settings, and on less than 2% of the outbox's pages
POLLED_INDEXES = (
    "outbox_message_due",
    "durable_queue_due",
    "durable_timer_due",
    "durable_delivery_status",
)
SCALE_FACTOR = "autovacuum_vacuum_scale_factor = 0.002"
INDEX_CLEANUP = "vacuum_index_cleanup = on"

_ADD_SENT = """
INSERT INTO {table} (message_id, aggregate_type, aggregate_id, event_index, event_type,
    event_version, payload, headers, status, attempts, failures, due_at, created_at, sent_at)
SELECT n, 'order', n, 0, 'durable.step', 1, repeat('x', 1000), '{{}}', 'SENT', 1, 0,
    now(), now(), now()
FROM generate_series(1, {count}) AS n
"""
_ADD_DONE = """
INSERT INTO durable_delivery (consumer_group, subscriber, message_id, aggregate_type, aggregate_id,
    event_type, event_index, event_version, topic, queue_key, status, attempts, failures,
    takeovers, is_started, created_at, due_at, status_at)
SELECT 'shop', 'ship', n, 'order', n, 'durable.step', 0, 1, '', n, 'DONE', 1, 0,
    0, 0, now(), now(), now()
FROM generate_series(1, {count}) AS n
"""
_ADD_DELAYED_QUEUES = """
INSERT INTO durable_queue (queue_key, consumer_group, subscriber, event_type, head, tail, claimed,
    due_at)
SELECT n, 'other service', 'review', 'durable.step', 0, 1, 0, now() + interval '7 days'
FROM generate_series(1, {count}) AS n
"""
_ADD_TIMERS = """
INSERT INTO durable_timer (owner_key, name, outbox, kind, message_id, aggregate_type, aggregate_id,
    event_type, event_version, payload, headers, created_at, due_at, fire_at)
SELECT n, '{name}', 'outbox_message', 'EVENT', '{name}' || n, 'order', n, 'durable.step', 1,
    json_build_object('event_id', '{name}' || n, 'aggregate_id', CAST(n AS text), 'label', 'a',
        'occurred_at', now()),
    '{{}}', now(), at, at
FROM generate_series(1, {count}) AS n,
    LATERAL (SELECT now() + interval '{delay}' + n * interval '1 ms' AS at) AS due
"""
# A real backlog arrives over time. An index would store the equal times of one batch only once.
_SPREAD_ARRIVALS = (
    "UPDATE durable_delivery SET status_at = status_at - random() * interval '1 s' WHERE seq = 0",
    "UPDATE durable_queue SET due_at = due_at - random() * interval '1 s' WHERE due_at < now()",
)
_PAGES_READ = "SELECT indexrelname, idx_blks_hit + idx_blks_read FROM pg_statio_user_indexes"
_OTHER_SESSIONS = """
SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


def execute(engine, *statements):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def suggestions(cli, engine, *options):
    """Return doctor's statements. They must not affect its verdict."""
    url = engine.url.render_as_string(hide_password=False)
    report = cli("doctor --json --database", url, *options).json
    assert report["checks"][0] == {"check": "schema", "status": "ok", "skip_reason": None}
    return [note["fix"] for note in report["notes"] if "autovacuum" in note["problem"]]


@pytest.fixture
def small_is_large(monkeypatch):
    monkeypatch.setattr(autovacuum, "LARGE_TABLE_ROWS", 10)


@pytest.fixture
def outbox(database, small_is_large):
    """An outbox whose name needs quotes."""
    metadata = sa.MetaData()
    outbox_table(metadata, "Outbox")
    metadata.create_all(database)
    yield '"Outbox"'
    drop_own_tables(metadata, database)


@on_postgresql
def test_only_a_large_table_gets_a_note_which_fails_no_check(database, outbox, cli):
    execute(database, _ADD_SENT.format(table=outbox, count=9), f"ANALYZE {outbox}")
    assert suggestions(cli, database, "--table", "Outbox") == []

    execute(database, f"TRUNCATE {outbox}", _ADD_SENT.format(table=outbox, count=10))
    execute(database, f"ANALYZE {outbox}")
    url = database.url.render_as_string(hide_password=False)
    result = cli("doctor --strict --skip long-transactions --table Outbox --database", url)

    assert result.code == 0
    assert f"fix: ALTER TABLE {outbox} SET ({SCALE_FACTOR}, {INDEX_CLEANUP})" in result.out


@on_postgresql
def test_the_statement_does_not_conflict_with_writes(database, outbox, cli):
    execute(database, _ADD_SENT.format(table=outbox, count=10), f"ANALYZE {outbox}")
    (statement,) = suggestions(cli, database, "--table", "Outbox")

    with database.connect() as writer:
        writer.exec_driver_sql(f"UPDATE {outbox} SET attempts = 2")
        execute(database, f"SET LOCAL lock_timeout = '10s'; {statement}")

    assert suggestions(cli, database, "--table", "Outbox") == []


@on_postgresql
@pytest.mark.parametrize(
    ("present", "missing"),
    [
        ("autovacuum_vacuum_scale_factor = 0, vacuum_index_cleanup = 'TRUE'", []),
        ("autovacuum_vacuum_scale_factor = 1e-3, vacuum_index_cleanup = auto", [INDEX_CLEANUP]),
        ("autovacuum_vacuum_scale_factor = 0.1, vacuum_index_cleanup", [SCALE_FACTOR]),
    ],
)
def test_an_operators_stricter_settings_are_kept(database, outbox, cli, present, missing):
    execute(database, _ADD_SENT.format(table=outbox, count=10), f"ANALYZE {outbox}")
    execute(database, f"ALTER TABLE {outbox} SET ({present})")

    statements = suggestions(cli, database, "--table", "Outbox")

    assert statements == [f"ALTER TABLE {outbox} SET ({setting})" for setting in missing]


@pytest.fixture
def large(tmp_path, small_is_large):
    """A database with four large tables, on a server whose autovacuum looks every second."""
    with disposable("postgresql-cdc", tmp_path / "postgresql") as server:
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        an_app(engine).migrate()  # creates the tables, whose rows must not look like earlier data
        execute(
            engine,
            "ALTER SYSTEM SET fsync = off",
            "SELECT pg_reload_conf()",
            _ADD_SENT.format(table="outbox_message", count=ROWS),
            _ADD_DONE.format(count=ROWS),
            _ADD_DELAYED_QUEUES.format(count=ROWS),
            _ADD_TIMERS.format(name="later", delay="7 days", count=ROWS),
        )
        # Otherwise these inserts would be counted after the vacuum, and start another one.
        wait_for_statistics(engine)
        execute(engine, "VACUUM ANALYZE", "ALTER SYSTEM SET autovacuum_naptime = 1")
        execute(engine, "SELECT pg_reload_conf()")
        yield engine


def wait_for_statistics(engine):
    """A session reports its counts when it ends, at the latest."""
    eventually(lambda: not rows(engine, _OTHER_SESSIONS), seconds=60)


def drain_backlog(engine):
    """Pass overdue timers through the outbox to a subscriber."""
    handled = []
    app = an_app(sa.create_engine(engine.url), {"durable.poll-interval": "100ms"})
    app.subscriber("ship", event_type=Step, batch_size=500)(handled.extend)
    with app:
        app.subscribers.named("ship").pause()
        execute(engine, _ADD_TIMERS.format(name="due", delay="-10 s", count=BACKLOG))
        eventually(lambda: app.subscribers.status()[0].pending == BACKLOG, seconds=60)
        execute(engine, *_SPREAD_ARRIVALS)
        app.subscribers.named("ship").resume()
        eventually(lambda: len(handled) == BACKLOG, seconds=60)
    app.engine.dispose()


def pages_of_idle_polls(engine):
    """Return the pages that one poll of each table reads in the index that finds its work."""
    wait_for_statistics(engine)
    before = dict(rows(engine, _PAGES_READ))
    shop = Shop(sa.create_engine(engine.url))
    assert not shop.app.store.claim_pending(batch_size=1, lease=A_MINUTE)
    assert not claim(shop.store)
    assert not shop.app.timers.backlog().overdue
    assert [backlog.pending for backlog in shop.store.backlogs()] == [0]
    shop.transactions.close()
    shop.app.store.close()
    shop.engine.dispose()
    wait_for_statistics(engine)
    after = dict(rows(engine, _PAGES_READ))
    return {index: after[index] - before[index] for index in POLLED_INDEXES}


@pytest.mark.service("postgresql")
@pytest.mark.timeout(300)
def test_the_statements_make_autovacuum_clean_up_after_a_backlog(large, cli):
    drain_backlog(large)
    pages_of_idle_polls(large)  # the first poll also marks the dead entries
    with_defaults = pages_of_idle_polls(large)

    statements = suggestions(cli, large)
    execute(large, *statements)

    def are_polls_shorter():
        pages = pages_of_idle_polls(large)
        return all(pages[index] < with_defaults[index] - 1 for index in POLLED_INDEXES)

    eventually(are_polls_shorter, lambda: (with_defaults, pages_of_idle_polls(large)), seconds=60)
    assert suggestions(cli, large) == []
    checklist = (ROOT / "docs/how-to/database-administration.md").read_text()
    assert sorted(re.findall(r"^(ALTER TABLE .*);$", checklist, re.MULTILINE)) == sorted(statements)
