"""The cost of an operation does not grow with unrelated rows."""

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.store import SqlAlchemyDeliveryStore
from tests.adapters.durable.service import (
    HOUR,
    TABLES,
    on_every_database,
    on_postgresql,
    pass_time,
    rows,
)
from tests.adapters.durable.store_steps import MAIL, SHIP, claim, events, finish, labels
from tests.adapters.durable.workflow import Parcel

COPY_TIMER = """
INSERT INTO durable_timer (owner_key, name, outbox, kind, message_id, aggregate_type, aggregate_id,
    event_type, created_at, due_at)
SELECT md5(number::text), name, outbox, kind, number, aggregate_type, 'other', event_type,
    created_at, due_at
FROM durable_timer, generate_series(1, 3000) AS number
"""
SCANNED_ROWS = (
    "SELECT seq_tup_read FROM pg_stat_xact_user_tables WHERE relid = 'durable_timer'::regclass"
)


@on_postgresql
@pytest.mark.parametrize("deletes_aggregate", [False, True])
def test_cancelling_a_timer_reads_no_other_timers(app, database, deletes_aggregate):
    with app.session() as session, session.begin():
        parcel = Parcel(id=1)
        parcel.remind("due")
        session.add(parcel)
    with database.begin() as connection:
        connection.exec_driver_sql(COPY_TIMER)
        connection.exec_driver_sql("ANALYZE durable_timer")
    scanned = []

    def count_scanned_rows(connection):
        scanned.append(connection.exec_driver_sql(SCANNED_ROWS).scalar_one())

    with app.session() as session, session.begin():
        count_scanned_rows(session.connection())
        sa.event.listen(session.connection(), "commit", count_scanned_rows)
        parcel = session.get(Parcel, 1)
        if deletes_aggregate:
            session.delete(parcel)
        else:
            parcel.cancel_scheduled_event("reminder")

    before, after = scanned
    assert after == before
    assert rows(database, "SELECT count(*) FROM durable_timer") == [(3000,)]


@on_every_database
def test_one_claim_postpones_many_queues_that_wait_for_a_dependency(transactions, database):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR)
    store.register([SHIP, attrs.evolve(MAIL, depends_on=["ship"])])
    store.store(events("a1 b1 c1 d1 e1"))
    pass_time(database)
    store.store(events("z1"))
    *running, last = sorted(claim(store), key=lambda queue: labels([queue]))
    finish(store, [last])

    claims = [claim(store, "mail", limit=1, depends_on=["ship"]) for _ in range(2)]

    assert list(map(labels, claims)) == ["", "z1"]
    finish(store, running)
    assert len(claim(store, "mail", depends_on=["ship"])) == 5
