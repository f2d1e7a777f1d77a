"""The round trips of a single event on MySQL and MariaDB, counted on the wire."""

import contextlib
import itertools

import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports import Delivered
from pragmatic_ddd.testing.messages import A_MINUTE, a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support.costs.proxy import CountingProxy, MysqlParser
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import Base, Step, an_app, rows
from tests.support.durable.store_steps import events, finish, request_for
from tests.support.durable.workflow import Parcel
from tests.support.waiting import eventually

pytestmark = pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)
on_every_driver = pytest.mark.parametrize("driver", ["pymysql", "aiomysql", "asyncmy"])

UNFINISHED = "SELECT 1 FROM outbox_message WHERE status <> 'SENT' UNION SELECT 1 FROM durable_queue"


@pytest.fixture
def proxy(database):
    with CountingProxy((database.url.host, database.url.port), new_parser=MysqlParser) as proxy:
        yield proxy


def engine_behind(proxy, database, driver):
    url = database.url.set(drivername=f"mysql+{driver}", host="127.0.0.1", port=proxy.port)
    # The proxy reads the requests, and only PyMySQL uses TLS by default.
    return sa.create_engine(url, connect_args={"ssl_disabled": True} if driver == "pymysql" else {})


def round_trips_of(proxy, step, *arguments):
    before = proxy.counts()["round_trips"]
    step(*arguments)
    return proxy.counts()["round_trips"] - before


@on_every_driver
def test_claiming_and_marking_an_outbox_row(proxy, database, driver):
    engine = engine_behind(proxy, database, driver)
    table = Base.metadata.tables["outbox_message"]

    def send(stored):
        (claimed,) = store.internals.claim_single(stored, lease=A_MINUTE)
        assert store.mark_sent([Delivered(claimed=claimed, receipt="ok")]) == 1

    with contextlib.closing(SqlAlchemyOutboxStore(engine, table, separate_pool=True)) as store:
        stored = [store.store([a_message(version=version)])[0] for version in range(1, 6)]
        counts = [round_trips_of(proxy, send, row) for row in stored]
    engine.dispose()

    assert min(counts) == 2


@on_every_driver
def test_storing_completing_and_releasing(new_store, proxy, database, driver):
    store = new_store(engine_behind(proxy, database, driver))

    def handle(number):
        (queue,) = store.store_and_claim(events(f"a{number}"), [request_for()]).queues
        finish(store, [queue])

    # The first calls set up the connection.
    assert min(round_trips_of(proxy, handle, number) for number in range(1, 9)) == 4 + 1 + 2


def test_the_whole_path_of_an_application(proxy, database):
    engine = engine_behind(proxy, database, "pymysql")
    app = an_app(engine, {"outbox.poll-interval": "1h"})
    app.subscriber("ship", event_type=Step)(lambda event: None)
    parcel_ids = itertools.count(1)

    def handle():
        with app.session() as session, session.begin():
            parcel = Parcel(id=next(parcel_ids))
            parcel.collect_event(Step(aggregate_id=parcel.id, label="step"))
            session.add(parcel)
        eventually(lambda: not rows(database, UNFINISHED))

    # The business transaction inserts two rows, commits, and is reset by its pool.
    business, claim, store, mark, complete, release = 4, 1, 4, 1, 1, 2
    expected = business + claim + store + mark + complete + release
    with app:
        eventually(lambda: round_trips_of(proxy, handle) == expected)
    engine.dispose()
