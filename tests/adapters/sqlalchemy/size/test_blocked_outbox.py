"""A relay's round reads no more as blocked rows accumulate, except where the manual says so.

Each kind of blocked work is measured at two sizes, of which one is five times the other.
"""

import contextlib
import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.backends.postgresql import outbox as postgresql_outbox
from pragmatic_ddd_sqlalchemy.store import maintenance
from tests.adapters.sqlalchemy.size import operations
from tests.adapters.sqlalchemy.size.read_counter import ReadCounter
from tests.support.costs.databases import BenchDatabase
from tests.support.costs.fill import Rows, insert
from tests.support.costs.orders import order_table
from tests.support.databases import is_mysql, own_database

_SMALL_SIZE = 600
_LARGE_SIZE = 3_000
# A scan reads every added row. Deeper indexes stay far below this share of them.
_TOLERATED_SHARE = 0.2
_BOUND = 100
_AGE_SECONDS = 3600
_WAIT = dt.timedelta(minutes=30)

_RETRYING = {"failures": 1}
_CLAIMED = {"status": "PROCESSING", "claim_token": "another relay"}
_DEAD = {"status": "FAILED", "failures": 1}

# The state of each aggregate's first row, and the rows of an aggregate. None is all of them.
_KINDS = {
    "retrying rows": (_RETRYING, 1),
    "rows that another relay has claimed": (_CLAIMED, 1),
    "dead letters": (_DEAD, 1),
    "rows behind one dead letter": (_DEAD, None),
    "rows behind many dead letters": (_DEAD, 2),
    "rows behind one retry": (_RETRYING, None),
    "rows behind many retries": (_RETRYING, 2),
    "rows behind one claim": (_CLAIMED, None),
    "rows behind many claims": (_CLAIMED, 2),
}


@pytest.fixture(autouse=True)
def _bounds_below_the_smaller_size(monkeypatch):
    monkeypatch.setattr(maintenance, "_MAX_RESCHEDULED", _SMALL_SIZE // 2)
    monkeypatch.setattr(maintenance, "_LOOKAHEAD_ROWS", _BOUND)
    statements = postgresql_outbox.STATEMENTS
    lock_due = statements.lock_due.replace("10000", str(_BOUND))
    assert lock_due != statements.lock_due
    monkeypatch.setattr(
        postgresql_outbox, "STATEMENTS", attrs.evolve(statements, lock_due=lock_due)
    )


@pytest.mark.parametrize(
    "server",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
)
def test_only_the_listed_kinds_of_blocked_rows_slow_a_round(server, tmp_path):
    if server == "mariadb" and is_mysql():
        pytest.skip("MySQL does not have the counter Rows_read")

    grown = set()
    with _counted_database(server, tmp_path) as (database, counter):
        for kind in _KINDS:
            small = _reads_of_a_round(database, counter, kind, _SMALL_SIZE)
            large = _reads_of_a_round(database, counter, kind, _LARGE_SIZE)
            print(f"{small:10,} {large:10,}  {kind}")  # shown for a failure, or with -s
            if large - small > _TOLERATED_SHARE * (_LARGE_SIZE - _SMALL_SIZE):
                grown.add(kind)

    assert grown == set(operations.BLOCKED_OUTBOX_ROWS)


@contextlib.contextmanager
def _counted_database(server, folder):
    with own_database(server, folder) as url, contextlib.ExitStack() as stack:
        engine = sa.create_engine(url)
        stack.callback(engine.dispose)
        metadata = sa.MetaData()
        outbox = outbox_table(metadata)
        orders = order_table(metadata, "shop")
        metadata.create_all(engine, [outbox, metadata.tables["outbox_destination"]])
        if server == "postgresql":
            with engine.begin() as connection:  # autovacuum's reads would be counted
                connection.exec_driver_sql(
                    f"ALTER TABLE {outbox.name} SET (autovacuum_enabled = off)"
                )
        database = BenchDatabase(kind=server, engine=engine, outbox=outbox, orders=orders)
        yield database, stack.enter_context(ReadCounter(engine).listening())


def _reads_of_a_round(database, counter, kind, size):
    """Return the reads of sending one healthy event, and of the empty round that follows."""
    _fill(database, kind, size)
    with contextlib.closing(SqlAlchemyOutboxStore(database.engine, database.outbox)) as store:
        while store.reschedule():  # a running relay has postponed the rows behind dead letters
            pass
        insert(database, Rows(count=1, prefix="healthy", age_seconds=0))
        database.analyze()
        publisher = ScriptedPublisher(longest_call=dt.timedelta(seconds=1))
        relay = OutboxRelay(store=store, publisher=publisher)

        before = counter.total()
        assert relay.run_once().sent == 1
        assert relay.run_once().claimed == 0
        store.reschedule()
        store.next_due_in()
        return counter.total() - before


def _fill(database, kind, size):
    state, rows_per_aggregate = _KINDS[kind]
    aggregates = size // (rows_per_aggregate or size)
    database.empty()
    insert(database, Rows(count=size, aggregates=aggregates, age_seconds=_AGE_SECONDS))
    outbox = database.outbox
    now = dt.datetime.now(dt.UTC)
    first_rows = outbox.update().where(outbox.c.aggregate_version <= aggregates)
    with database.engine.begin() as connection:
        connection.execute(first_rows.values(claimed_at=now, due_at=now + _WAIT, **state))
