"""Statement counts, and costs that must not grow with unrelated rows."""

import itertools

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.costs.proxy import CountingProxy, PostgresqlParser
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Step,
    an_app,
    on_every_database,
    on_postgresql,
    pass_time,
    rows,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)
from tests.support.durable.workflow import Parcel
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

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


def count_statements(engine, step):
    """Return the usual count. A call may also renew a plan, or look for suspended sessions."""
    counts = []
    for number in range(1, 6):
        with statements_of(engine) as statements:
            step(number)
        counts.append(len(statements))
    return min(counts)


@on_every_database
def test_statements_for_an_event_that_is_claimed_on_insert(warm_store, engine):
    def handle(number):
        (queue,) = warm_store.store_and_claim(events(f"a{number}"), [request_for()]).queues
        finish(warm_store, [queue])
        assert queue.is_drained

    expected = {"postgresql": 3, "mysql": 6, "sqlite": 14}
    assert count_statements(engine, handle) == expected[engine.dialect.name]


@on_every_database
def test_statements_for_a_batch_that_is_claimed_later(warm_store, engine):
    def store_claim_and_release(number):
        warm_store.store(events(f"a{number} b{number} c{number}"))
        queues = claim(warm_store)
        assert len(queues) == 3
        warm_store.release(queues)

    # SQLite reads before it takes the write lock for a claim.
    expected = {"postgresql": 3, "mysql": 18, "sqlite": 20}
    assert count_statements(engine, store_claim_and_release) == expected[engine.dialect.name]


@on_every_database
def test_statements_for_an_idle_poll_of_30_subscribers(warm_store, engine):
    names = [f"subscriber {number}" for number in range(30)]
    warm_store.register([attrs.evolve(SHIP, subscriber=name) for name in names])
    requests = [request_for(name) for name in names]

    count = count_statements(engine, lambda _: warm_store.claim(requests))

    assert count == {"postgresql": 1, "mysql": 3, "sqlite": 2}[engine.dialect.name]


@on_postgresql
@pytest.mark.parametrize(
    ("driver", "expected"),
    # psycopg2 resets the isolation level on the server when it leaves autocommit.
    [("psycopg", 3), ("asyncpg", 3), ("psycopg2", 6)],
)
def test_round_trips_to_store_complete_and_release(
    new_store, database, driver, expected, monkeypatch
):
    monkeypatch.setenv("PGSSLMODE", "disable")  # the proxy reads the requests
    monkeypatch.setenv("PGGSSENCMODE", "disable")
    url = database.url.set(drivername=f"postgresql+{driver}")
    round_trips = []
    with CountingProxy((url.host, url.port), new_parser=PostgresqlParser) as proxy:
        store = new_store(sa.create_engine(url.set(host="127.0.0.1", port=proxy.port)))
        for number in range(1, 9):
            before = proxy.counts()["round_trips"]
            (queue,) = store.store_and_claim(events(f"a{number}"), [request_for()]).queues
            finish(store, [queue])
            round_trips.append(proxy.counts()["round_trips"] - before)

    assert min(round_trips) == expected


@on_postgresql
def test_statements_of_an_application_for_a_single_event(engine, database):
    app = an_app(engine, {"outbox.poll-interval": "1h"})
    app.subscriber("ship", event_type=Step)(lambda event: None)
    parcel_ids = itertools.count(1)
    unfinished = (
        "SELECT 1 FROM outbox_message WHERE status <> 'SENT' UNION SELECT 1 FROM durable_queue"
    )

    def handle(number):
        with app.session() as session, session.begin():
            parcel = Parcel(id=next(parcel_ids))
            parcel.collect_event(Step(aggregate_id=parcel.id, label=str(number)))
            session.add(parcel)
        eventually(lambda: not rows(database, unfinished))

    with app:
        # Insert the parcel and its event, store and mark as sent, complete, release.
        eventually(lambda: count_statements(engine, handle) == 5)


@on_every_database
def test_a_claim_ends_at_the_byte_limit(new_store, engine, monkeypatch):
    for module in ("deliveries.claims", "backends.postgresql.single_statements"):
        monkeypatch.setattr(f"pragmatic_ddd_sqlalchemy.{module}.MAX_CLAIM_BYTES", 1000)
    store = new_store(engine)
    store.store(events("a1", payload=f'"{"x" * 5000}"'.encode()))
    store.store(events("a2 a3 a4", payload=f'"{"é" * 300}"'.encode()))

    for expected in ("a1", "a2 a3", "a4"):
        queues = claim(store)
        assert labels(queues) == expected
        finish(store, queues)
