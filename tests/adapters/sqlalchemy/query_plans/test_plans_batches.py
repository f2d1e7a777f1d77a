"""An outbox statement that takes a JSON batch reads only the rows that the batch names.

PostgreSQL expects 100 rows in any batch, and would rather scan a table of several thousand rows.
"""

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import A_MINUTE, failed
from pragmatic_ddd_sqlalchemy.backends.selection import outbox_dialect
from pragmatic_ddd_sqlalchemy.rows import as_json
from tests.adapters.sqlalchemy.query_plans.statement_costs import (
    MariaDbMeter,
    PostgreSqlMeter,
    SqliteMeter,
    costs_of,
)
from tests.support.costs.databases import bench_database
from tests.support.costs.fill import Rows, insert

_BATCH = 2
_BACKLOG = 100
_MAX_ROWS_READ = 30
_MAX_SQLITE_STEPS = 600  # a scan takes at least three for each row
_BY_ID = (
    "backdate",
    "lock_ids",
    "unclaimed",
    "find_sendable",
    "postpone",
    "reset_due",
    "replay",
    "skip",
    "wake",
    "delete",
)
_PARAMETERS = {
    "limit": 100,
    "horizon": 3600.0,
    "also_skipped": False,
    "erased": "",
    "note": "",
    "length": 100,
}


@pytest.fixture
def postgresql():
    with bench_database("postgresql") as database:
        with database.engine.begin() as connection:  # the test defines the planner's statistics
            connection.exec_driver_sql(
                f"ALTER TABLE {database.outbox.name} SET (autovacuum_enabled = false)"
            )
        yield database


def _batch_for(name, rows):
    if name in _BY_ID:
        return [row.id for row in rows]
    if name == "lock_dead_letters":
        return [row.message_id for row in rows]
    results = {"claim_token": "token", "receipt": "ok", "error": "", "counted": 1, "retry_in": 1}
    return [
        {
            "id": row.id,
            "top": row.id,
            "aggregate_type": row.aggregate_type,
            "aggregate_id": row.aggregate_id,
            "due_at": str(row.due_at),
            **results,
        }
        for row in rows
    ]


def _cost(connection, meter, sql, parameters):
    """Return the cost of a statement, and roll it back."""
    driver_connection = connection.connection.driver_connection

    def before(_connection, _cursor, statement, values, *_):
        meter.plan(driver_connection, statement, values)
        meter.begin(driver_connection)

    sa.event.listen(connection, "before_cursor_execute", before)
    result = sql.execute(connection, parameters)
    sa.event.remove(connection, "before_cursor_execute", before)
    if result.returns_rows:
        result.all()
    cost = meter.cost(driver_connection)
    connection.rollback()
    return cost


def _outbox_costs(database, meter):
    """Return the cost of each statement that takes a batch, for the newest rows."""
    outbox = database.outbox
    statements = outbox_dialect(outbox, database.engine.dialect).statements
    costs = {}
    with database.engine.connect() as connection:
        rows = connection.execute(outbox.select().order_by(outbox.c.id.desc()).limit(_BATCH)).all()
        for name, sql in attrs.asdict(statements, recurse=False).items():
            if name == "lock_due_jobs":  # its batch holds names, and the manual lists its scan
                continue
            if ":batch" in sql.text or ":aggregates" in sql.text:
                batch = as_json(_batch_for(name, rows))
                parameters = _PARAMETERS | {"batch": batch, "aggregates": batch}
                costs[name] = _cost(connection, meter, sql, parameters)
    assert costs.keys() >= {"mark_sent", "retry_later", "lock_stragglers", *_BY_ID}
    return costs


def _above(limit, costs):
    return {name: cost for name, cost in costs.items() if cost > limit}


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("statistics", ["current", "without the backlog", "none"])
@pytest.mark.parametrize(
    "sent", [100, *(pytest.param(count, marks=pytest.mark.slow) for count in (3000, 30_000))]
)
def test_outbox_batches_on_postgresql(postgresql, sent, statistics):
    insert(postgresql, Rows(count=sent, status="SENT", prefix="sent"))
    if statistics == "without the backlog":
        postgresql.analyze()
    insert(postgresql, Rows(count=_BACKLOG, status="FAILED", prefix="dead"), Rows(count=_BACKLOG))
    if statistics == "current":
        postgresql.analyze()
    store = postgresql.store()

    for plans in ("force_custom_plan", "force_generic_plan"):
        meter = PostgreSqlMeter(plans)
        costs = _outbox_costs(postgresql, meter)
        claimed = store.claim_pending(batch_size=_BATCH, lease=A_MINUTE)
        with costs_of(postgresql.engine, postgresql.outbox, meter) as executed:
            store.mark_failed(failed(*claimed))
        costs["dead_letter"] = executed.most.pop("dead_letter")

        assert _above(_MAX_ROWS_READ, costs) == {}, plans


def _rows_examined(plan):
    per_loop = plan["Actual Rows"] + plan.get("Rows Removed by Join Filter", 0)
    return per_loop * plan["Actual Loops"] + sum(map(_rows_examined, plan.get("Plans", ())))


@pytest.mark.service("postgresql")
def test_a_plan_for_a_tiny_outbox_stays_linear_when_the_outbox_grows(postgresql):
    """Such a plan scans the table until the next ANALYZE, but not for each row of a batch."""
    insert(postgresql, Rows(count=20, status="SENT", prefix="sent"))
    postgresql.analyze()
    outbox = postgresql.outbox
    statements = outbox_dialect(outbox, postgresql.engine.dialect).statements
    names = ("mark_sent", "release", "retry_later", "lock_ids", "delete")
    costs = {}

    with postgresql.engine.connect() as connection:
        connection.exec_driver_sql("SET LOCAL plan_cache_mode = force_generic_plan")
        for name in names:
            text = getattr(statements, name).text.replace("{table}", outbox.name)
            text = text.replace(":batch", "$1").replace(":horizon", "3600")
            connection.exec_driver_sql(f"PREPARE {name}_plan AS {text}")
            connection.exec_driver_sql(f"EXECUTE {name}_plan ('[]')")
        insert(postgresql, Rows(count=1000))
        connection.execute(outbox.update().values(claim_token="token"))
        rows = connection.execute(outbox.select().limit(100)).all()
        for name in names:
            execute = f"EXECUTE {name}_plan ('{as_json(_batch_for(name, rows))}')"
            explain = f"EXPLAIN (ANALYZE, FORMAT JSON) {execute}"
            (explained,) = connection.exec_driver_sql(explain).scalar_one()
            costs[name] = _rows_examined(explained["Plan"])

    assert _above(5000, costs) == {}


@pytest.mark.parametrize(
    "kind", ["sqlite", pytest.param("mariadb", marks=pytest.mark.service("mariadb"))]
)
@pytest.mark.parametrize("has_statistics", [False, True])
def test_outbox_batches_on_other_databases(kind, has_statistics):
    with bench_database(kind) as database:
        insert(
            database,
            Rows(count=_BACKLOG, status="SENT", prefix="sent"),
            Rows(count=_BACKLOG, status="FAILED", prefix="dead"),
            Rows(count=_BACKLOG),
        )
        if has_statistics:
            database.analyze()

        if kind == "sqlite":
            assert not _above(_MAX_SQLITE_STEPS, _outbox_costs(database, SqliteMeter()))
        else:
            assert not _above(_MAX_ROWS_READ, _outbox_costs(database, MariaDbMeter()))
