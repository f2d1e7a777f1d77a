"""What a job without a key costs, beside an event of a versioned aggregate."""

import itertools

import pytest

from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_app.runtime.committed_jobs import JobStorage
from pragmatic_ddd_sqlalchemy import make_sqlite_safe
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.costs.proxy import CountingProxy, MysqlParser, PostgresqlParser
from tests.support.durable.service import (
    PATIENCE,
    Step,
    an_app,
    notes,
    on_every_database,
    on_servers,
    rows,
)
from tests.support.durable.workflow import Parcel
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually

# For an event and for a job. At REPEATABLE READ, MySQL's default, an event needs a separate claim.
# A job's claim is a transaction there.
_MAX_ROUND_TRIPS = {"postgresql": (7, 7), "mysql": (13, 14), "sqlite": (20, 14)}
_UNFINISHED = (
    "SELECT 1 FROM outbox_message WHERE status <> 'SENT' UNION SELECT 1 FROM durable_queue "
    "UNION SELECT 1 FROM durable_delivery WHERE seq IS NOT NULL"
)


@pytest.fixture
def claimed_on_insert(monkeypatch):
    """Collect whether each committed row was claimed on insert, if all jobs pass the sender."""
    monkeypatch.setattr(JobStorage, "store", lambda *_, **__: None)
    announce = EagerOutboxPublisher.announce
    claimed = []

    def record_claims(publisher, stored, reservation):
        claimed.extend(row.claim is not None for row in stored)
        announce(publisher, stored, reservation)

    monkeypatch.setattr(EagerOutboxPublisher, "announce", record_claims)
    return claimed


@pytest.fixture
def counted_engine(database, new_engine, monkeypatch):
    """An engine, and a function that returns its round trips so far; on SQLite, its statements."""
    url = database.url
    if database.dialect.name == "sqlite":
        engine = make_sqlite_safe(new_engine())
        with statements_of(engine) as statements:
            yield engine, lambda: len(statements)
        return
    monkeypatch.setenv("PGSSLMODE", "disable")  # the proxy reads the requests
    monkeypatch.setenv("PGGSSENCMODE", "disable")
    parser = PostgresqlParser if database.dialect.name == "postgresql" else MysqlParser
    with CountingProxy((url.host, url.port), new_parser=parser) as proxy:
        engine = new_engine(url.set(host="127.0.0.1", port=proxy.port))
        yield engine, lambda: proxy.counts()["round_trips"]
        engine.dispose()


@on_every_database
def test_round_trips_for_a_versioned_event_and_for_a_job(counted_engine, database):
    engine, round_trips_so_far = counted_engine
    app = an_app(engine, {"outbox.poll-interval": "1h"}, events=[Step, Write])
    app.subscriber("ship", event_type=Step | Write)(lambda _: None)
    parcel_ids = itertools.count(1)

    def raise_event(parcel, _session):
        parcel.collect_event(Step(aggregate_id=parcel.id, label="a"))

    def enqueue_job(_parcel, session):
        enqueue(session, Write(label="a"))

    def round_trips(publish):
        """Count from the insert of a parcel to the release of the queue."""
        before = round_trips_so_far()
        with app.session() as session, session.begin():
            parcel = Parcel(id=next(parcel_ids))
            session.add(parcel)
            publish(parcel, session)
        eventually(lambda: not rows(database, _UNFINISHED))
        return round_trips_so_far() - before

    for_event, for_job = _MAX_ROUND_TRIPS[database.dialect.name]
    with app:
        # The first calls also connect, prepare statements and read the subscriptions.
        eventually(lambda: round_trips(raise_event) <= for_event)
        eventually(lambda: round_trips(enqueue_job) <= for_job)


@on_every_database
def test_only_a_job_without_a_key_is_claimed_on_insert(new_engine, claimed_on_insert):
    with an_app(new_engine(), routers=[writing_router()]) as app:
        commit(app, Write(label="alone"))
        commit(app, Write(aggregate_id="key", label="alone"))
        commit(app, Write(label="first"), Write(aggregate_id="other", label="second"))

    assert claimed_on_insert == [True, False, True, False]


@on_servers
@pytest.mark.parametrize("isolation_level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_a_job_is_claimed_on_insert_at_any_isolation_level(
    new_engine, claimed_on_insert, isolation_level
):
    with an_app(new_engine(isolation_level=isolation_level), routers=[writing_router()]) as app:
        commit(app, Write(label="alone"))
        commit(app, Write(label="first"), Write(label="second"))

    assert claimed_on_insert == [True, True, True]


@on_every_database
def test_jobs_that_share_a_default_key_keep_their_order(new_engine, database, claimed_on_insert):
    first = Write(label="a1")
    last = Write(label="b2")

    with an_app(new_engine(), routers=[writing_router()]) as app:
        commit(app, first, Write(aggregate_id=first.aggregate_id, label="a2"))
        commit(app, Write(aggregate_id=last.aggregate_id, label="b1"), last)
        assert app.wait_until_idle(PATIENCE)

    assert claimed_on_insert == [True, False, False, False]
    assert notes(database, "a") == ["a1", "a2"]
    assert notes(database, "b") == ["b1", "b2"]


@on_every_database
@pytest.mark.parametrize("order_id", ["order-1", "01a2bf5a-4900-72e0-87a0-36ff93ee415b"])
def test_a_job_whose_chosen_id_is_its_key_does_not_overtake(
    new_engine, database, claimed_on_insert, order_id
):
    web = an_app(new_engine(), routers=[writing_router()], roles=[])

    with an_app(new_engine(), routers=[writing_router()]) as app:
        commit(web, Write(aggregate_id=order_id, label="a1"))
        commit(app, Write(aggregate_id=order_id, event_id=order_id, label="a2"))
        assert app.wait_until_idle(PATIENCE)

    assert claimed_on_insert == [False]
    assert notes(database, "a") == ["a1", "a2"]
