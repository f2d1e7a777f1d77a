"""The search for a subscriber's overdue events reads none of the finished deliveries."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.subscriptions import SubscriptionRows
from pragmatic_ddd_sqlalchemy.operations.stalls import StallCheck
from tests.support.durable.fixtures import database, database_named, new_store
from tests.support.durable.service import GROUP, HOUR, TABLES, change, on_servers
from tests.support.durable.store_steps import MAIL, claim, events, finish
from tests.support.sqlalchemy.statements import rows_read_on_mysql

__all__ = ["database", "database_named", "new_store"]

DOUBLINGS = 12
_ROWS_READ = sa.text("""
SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'durable_delivery'
""")


def multiply_deliveries(engine):
    table = TABLES.deliveries
    names = [column.name for column in table.c if column.name not in ("id", "message_id")]
    with engine.begin() as connection:
        for doubling in range(DOUBLINGS):
            copies = sa.select(table.c.message_id + f"-{doubling}", *table.c[tuple(names)])
            connection.execute(sa.insert(table).from_select(["message_id", *names], copies))


def is_falling_behind(check):
    return check.is_falling_behind(pending_age=HOUR, withdrawn=())


def is_ahead(check):
    return bool(check.time_ahead(DeliveryStatus.PENDING))


def search(connection, subscriber, ask=is_falling_behind):
    """Return the result for the subscriber, and the number of rows that were read."""
    group = SubscriptionRows(TABLES.subscriptions, GROUP).read(connection)
    check = StallCheck(connection, SubscriberSql(TABLES, GROUP, subscriber), group, held=())
    if connection.dialect.name == "postgresql":
        before = connection.scalar(_ROWS_READ)
        result = ask(check)
        return result, connection.scalar(_ROWS_READ) - before
    with rows_read_on_mysql(connection) as counts:
        result = ask(check)
    return result, sum(counts)


@on_servers
@pytest.mark.parametrize(("backlog", "aggregates"), [(2000, 2000), (20, 1)])
def test_the_cost_follows_the_backlog(database, new_store, backlog, aggregates):
    store = new_store(database)
    store.register([attrs.evolve(MAIL, depends_on=["ship"])])
    store.store(events("z1", aggregate_id="0"))
    finish(store, claim(store))
    finish(store, claim(store, "mail", depends_on=["ship"]))
    multiply_deliveries(database)
    waiting = []
    for number in range(backlog):
        waiting += events(f"a{number + 2}", aggregate_id=str(number % aggregates))
    store.store(waiting)
    change(database, TABLES.deliveries, status_at=dt.datetime.now(dt.UTC) - HOUR)
    analyze = "ANALYZE" if database.dialect.name == "postgresql" else "ANALYZE TABLE"

    with database.connect() as connection:
        connection.exec_driver_sql(f"{analyze} durable_delivery, durable_queue")
        ship_is_behind, ship_rows = search(connection, "ship")
        mail_is_behind, mail_rows = search(connection, "mail")

    assert (ship_is_behind, mail_is_behind) == (True, False)
    assert 0 < ship_rows <= 20, "the oldest event is enough"
    assert 0 < mail_rows <= 5 * backlog


@on_servers
@pytest.mark.parametrize("is_set_back", [False, True])
def test_the_search_for_future_events_reads_no_backlog(database, new_store, is_set_back):
    store = new_store(database)
    store.store(events("z1"))
    finish(store, claim(store))
    multiply_deliveries(database)
    store.store(events(" ".join(f"a{version}" for version in range(1, 501))))
    if is_set_back:
        stored_at = dt.datetime.now(dt.UTC) + HOUR
        change(database, TABLES.deliveries, created_at=stored_at, status_at=stored_at)
    analyze = "ANALYZE" if database.dialect.name == "postgresql" else "ANALYZE TABLE"

    with database.connect() as connection:
        connection.exec_driver_sql(f"{analyze} durable_delivery")
        result, rows_read = search(connection, "ship", is_ahead)

    assert result is is_set_back
    assert rows_read <= 20
