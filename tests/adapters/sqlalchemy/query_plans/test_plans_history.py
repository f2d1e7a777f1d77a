"""No statement examines more rows because the table has a long history of sent rows.

The history is long enough that a planner might find an aggregate's oldest unsent row by scanning
the primary key from the start.
"""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, a_reservation, delivered, failed
from pragmatic_ddd_sqlalchemy import outbox_table
from pragmatic_ddd_sqlalchemy.store import claims
from tests.adapters.sqlalchemy.query_plans.statement_costs import (
    PRIMARY,
    SCAN,
    Costs,
    ICostMeter,
    MariaDbMeter,
    PostgreSqlMeter,
    SqliteMeter,
    costs_of,
)
from tests.support.costs.databases import BenchDatabase, bench_database
from tests.support.costs.fill import Rows, insert, refill

_SHORT = 200
_LONG = 8_000
_BACKLOG = 300
_BATCH = 200
_HALF = 40_000  # the planner estimates that more than ten thousand of them are blocking
_MOST_MORE = 2_000  # a few scans of the backlog, whose plan is up to the planner
_A_WEEK = dt.timedelta(days=7)

_CLAIM = {"lock_due": {"due", "hindered"}, "lock_purgeable": {"ended"}, "mark_sent": {PRIMARY}}
_INTENDED = {
    "postgresql": _CLAIM
    | {"insert_one": {"unsent"}, "take": {"unsent", PRIMARY}, "lock_blocked": {"due"}},
    "mariadb": _CLAIM
    | {
        "gaps": {"unsent"},
        "mark": {PRIMARY},
        "lock_blocked": {"due", "hindered"},
    },
    "sqlite": _CLAIM
    | {"insert": {"unsent"}, "take": {"unsent", PRIMARY}, "lock_blocked": {"due", "hindered"}},
}


@attrs.frozen(kw_only=True)
class History:
    """The rows that were sent earlier.

    Attributes:
        aggregates: The number of aggregates; ``None`` for one per event.
        is_news: Whether the statistics date from when all these rows were due.
        has_index: Whether the table has the optional index, which also covers these rows.
    """

    aggregates: int | None
    is_news: bool = False
    has_index: bool = False

    def write(self, database: BenchDatabase, sent: int) -> None:
        """Insert this many SENT rows, for aggregates with and without a backlog."""
        status = "PENDING" if self.is_news else "SENT"
        old = [
            Rows(count=sent, aggregates=self.aggregates, status=status, prefix=prefix)
            for prefix in ("order", "through")
        ]
        new = [
            Rows(count=_BACKLOG, aggregates=self.aggregates, prefix="backlog", of="order"),
            Rows(count=1, prefix="dead", status="FAILED"),
            Rows(count=5, aggregates=1, prefix="behind", of="dead"),
        ]
        if not self.is_news:
            refill(database, *old, *new)
            return
        refill(database, *old)
        outbox = database.outbox
        with database.engine.begin() as connection:
            connection.execute(sa.update(outbox).values(status="SENT", sent_at=outbox.c.due_at))
        insert(database, *new)


_histories = pytest.mark.parametrize(
    "history",
    [
        pytest.param(History(aggregates=1), id="hot"),
        pytest.param(History(aggregates=1, is_news=True), id="hot-and-just-sent"),
        pytest.param(History(aggregates=None), id="unique"),
        pytest.param(History(aggregates=1, is_news=True, has_index=True), id="hot-and-indexed"),
    ],
)


def _an_event(of: str) -> OutboxMessage:
    return attrs.evolve(a_message(of=of), aggregate_type="bench.order")


def _work(database: BenchDatabase, history: History, sent: int, meter: ICostMeter) -> Costs:
    """Run the usual application and relay statements on a table with that many SENT rows."""
    store = database.store()
    history.write(database, sent)
    with costs_of(database.engine, database.outbox, meter) as costs:
        for of in ("through-0", "order-0"):  # nothing unsent, and a backlog
            store.store([_an_event(of)], reservation=a_reservation())
        claimed = store.claim_pending(batch_size=_BATCH, lease=A_MINUTE)
        assert len(claimed) == _BATCH
        store.mark_sent(delivered(*claimed[:100]))
        store.retry_later(failed(*claimed[100:101]))
        store.mark_failed(failed(*claimed[101:102]))
        store.release(claimed[102:])
        store.reschedule()
        store.purge(older_than=_A_WEEK)
        if not history.is_news:  # otherwise they are too recent to purge
            assert store.purge(older_than=dt.timedelta(), batch_size=50) == 50
    return costs


def _add_aggregate_index(database: BenchDatabase) -> None:
    outbox = outbox_table(sa.MetaData(), database.outbox.name, aggregate_index=True)
    [index] = [index for index in outbox.indexes if index.name == f"{outbox.name}_aggregate"]
    index.create(database.engine)


def _check(database: BenchDatabase, history: History, meter: ICostMeter) -> None:
    if history.has_index:
        _add_aggregate_index(database)
    short = _work(database, history, _SHORT, meter)
    long = _work(database, history, _LONG, meter)
    grown = {name: (short.most[name], cost) for name, cost in long.most.items()}
    assert not {name: costs for name, costs in grown.items() if costs[1] > costs[0] + _MOST_MORE}, (
        "these look at more rows behind a longer history"
    )
    for name, intended in _INTENDED[database.kind].items():
        assert long.indexes[name] >= intended, name
        assert SCAN not in long.indexes[name], name


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
@_histories
def test_statement_cost_is_independent_of_sent_rows_on_postgresql(
    plans: str, history: History
) -> None:
    with bench_database("postgresql") as database:
        with database.engine.begin() as connection:  # the history defines the planner's statistics
            connection.exec_driver_sql(
                f"ALTER TABLE {database.outbox.name} SET (autovacuum_enabled = false)"
            )
        _check(database, history, PostgreSqlMeter(plans))


@pytest.mark.service("mariadb")
@_histories
@pytest.mark.slow
def test_statement_cost_is_independent_of_sent_rows_on_mariadb(history: History) -> None:
    with bench_database("mariadb", isolation_level="READ COMMITTED") as database:
        _check(database, history, MariaDbMeter())


@_histories
def test_statement_cost_is_independent_of_sent_rows_on_sqlite(history: History) -> None:
    with bench_database("sqlite") as database:
        _check(database, history, SqliteMeter())


@pytest.mark.service("postgresql")
def test_a_half_sent_backlog_causes_no_table_scan_on_postgresql() -> None:
    """Otherwise a million rows drain ten times more slowly than twenty thousand.

    Sent rows keep their claim token. The planner therefore assumes that most unsent rows have one
    and are blocking, and that a sequential scan will soon find ten thousand of them. Bitmap scans
    are disabled, to simulate an index that is bloated by many deleted rows.
    """
    with bench_database("postgresql") as database:
        sa.event.listen(
            database.engine,
            "connect",
            lambda connection, _: connection.execute("SET enable_bitmapscan = off"),
        )
        database.engine.dispose()
        refill(
            database,
            Rows(count=_HALF, status="SENT", prefix="sent"),
            Rows(count=_HALF, prefix="unsent"),
        )
        meter = PostgreSqlMeter("force_custom_plan")
        with costs_of(database.engine, database.outbox, meter) as costs:
            claimed = database.store().claim_pending(batch_size=_BATCH, lease=A_MINUTE)
    assert len(claimed) == _BATCH
    assert costs.indexes["lock_due"] == {"due", "hindered"}


@pytest.mark.service("postgresql")
def test_statistics_from_before_a_backlog_was_touched_cause_no_scan_on_postgresql(monkeypatch):
    monkeypatch.setattr(claims, "_LONG_BACKLOG_ROWS", 1)
    monkeypatch.setattr(claims, "_RESUME_SECONDS", 3600)
    with bench_database("postgresql") as database:
        store = database.store()
        refill(database, Rows(count=_LONG))
        store.claim_pending(batch_size=_BATCH, lease=A_MINUTE)
        meter = PostgreSqlMeter("force_custom_plan")
        with costs_of(database.engine, database.outbox, meter) as costs:
            claimed = store.claim_pending(batch_size=_BATCH, lease=A_MINUTE)
            store.retry_later(failed(claimed[0]))
            store.mark_failed(failed(claimed[1]))
            store.release(claimed[2:])
            store.purge(older_than=_A_WEEK, batch_size=50)

    assert costs.indexes["lock_due_from"] == {"due"}
    assert costs.most["lock_due_from"] < 3 * _BATCH
    assert costs.indexes["lock_purgeable"] == {"ended"}
    assert costs.indexes["dead_letter"] == {PRIMARY, "unsent"}
    for name in ("release", "retry_later"):
        assert costs.indexes[name] == {PRIMARY}, name


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
def test_a_commit_and_a_send_do_not_use_the_index_by_aggregate_on_postgresql(plans: str) -> None:
    """A drained backlog leaves the index of unsent rows large, so the other looks cheaper."""
    with bench_database("postgresql") as database:
        store = database.store()
        outbox = database.outbox
        _add_aggregate_index(database)
        refill(database, Rows(count=_LONG, prefix="backlog"))
        with database.engine.begin() as connection:
            connection.execute(sa.update(outbox).values(status="SENT", sent_at=outbox.c.due_at))
        history = Rows(count=_BACKLOG, aggregates=1, status="SENT")
        insert(database, history, Rows(count=20, prefix="waiting"))
        autocommit = database.engine.execution_options(isolation_level="AUTOCOMMIT")
        with autocommit.connect() as connection:
            connection.exec_driver_sql(f"VACUUM ANALYZE {outbox.name}")

        with costs_of(database.engine, database.outbox, PostgreSqlMeter(plans)) as costs:
            store.store([_an_event("order-0")], reservation=a_reservation())
            store.store([_an_event("order-0")])
            store.store([_an_event("order-1")])
            store.mark_failed(failed(*store.claim_pending(batch_size=_BATCH, lease=A_MINUTE)))

    assert {"insert_one", "take"} <= costs.indexes.keys()
    assert [name for name, indexes in costs.indexes.items() if "aggregate" in indexes] == []
    assert costs.most["insert_one"] < _BATCH


@pytest.mark.service("postgresql")
def test_the_count_of_a_large_backlog_reads_no_sent_rows_on_postgresql() -> None:
    with bench_database("postgresql") as database:
        refill(database, Rows(count=_LONG, status="SENT"), Rows(count=_LONG, prefix="backlog"))

        with costs_of(
            database.engine, database.outbox, PostgreSqlMeter("force_custom_plan")
        ) as costs:
            assert database.store().backlog().pending == _LONG

    assert costs.indexes["backlog"] == {"due", "ended", "failed"}
