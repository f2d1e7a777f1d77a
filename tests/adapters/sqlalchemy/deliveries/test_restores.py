"""What a restored database repeats or reorders: tick ids and late events."""

import contextlib
import datetime as dt
import re
import uuid

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.timers import TimerKind
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Base,
    Step,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    states,
)
from tests.support.durable.store_steps import SHIP, claim, events, finish
from tests.support.durable.workflow import fire, outbox_events
from tests.support.sqlalchemy.statements import statements_of

MIDNIGHT = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
BROADCAST = {"occurred-at": "2030-01-01T00:00:00Z"}


def fire_two_ticks(engine, **arguments):
    """Return the ids in the outbox afterwards."""
    app = an_app(engine, **arguments)
    app.recurring("report", "@hourly", event=Step(aggregate_id="r", label=""), missed="all")
    with app.engine.begin() as connection:
        app.outbox.timers.clock = lambda _: MIDNIGHT
        app._subscriptions.durable.register_recurring(connection)
        app.outbox.timers.clock = lambda _: MIDNIGHT + 2 * HOUR
        for _ in range(2):
            assert fire(app, connection, TimerKind.RECURRING).fired
        assert not fire(app, connection, TimerKind.RECURRING)
    return [event.event_id for event in outbox_events(app)]


def restore_timer(database):
    change(database, TABLES.timers, due_at=MIDNIGHT + HOUR, fire_at=MIDNIGHT + HOUR)


def empty(database, table):
    with database.begin() as connection:
        connection.exec_driver_sql(f"DELETE FROM {table}")


@on_every_database
@pytest.mark.parametrize("is_outbox_restored", [True, False])
def test_a_repeated_tick_has_the_same_id(new_engine, database, is_outbox_restored):
    first, second = fire_two_ticks(new_engine())
    restore_timer(database)
    if is_outbox_restored:
        empty(database, "outbox_message")

    assert fire_two_ticks(new_engine()) == [first, second]
    assert first < second
    assert uuid.UUID(first).version == 7


def test_the_latest_missed_tick_has_the_id_with_which_it_first_fired(new_engine, database):
    _, second = fire_two_ticks(new_engine())
    restore_timer(database)
    empty(database, "outbox_message")
    app = an_app(new_engine())
    app.recurring("report", "@hourly", event=Step(aggregate_id="r", label=""), missed="latest")
    app.outbox.timers.clock = lambda _: MIDNIGHT + 2.5 * HOUR

    with app.engine.begin() as connection:
        fire(app, connection, TimerKind.RECURRING)

    assert [event.event_id for event in outbox_events(app)] == [second]


def test_services_that_agree_in_all_names_have_different_tick_ids(new_engine, database):
    fire_two_ticks(new_engine())
    empty(database, "durable_timer")
    assert len(fire_two_ticks(new_engine())) == 4


def test_a_copied_database_with_another_source_has_different_tick_ids(new_engine, database):
    fire_two_ticks(new_engine(), source="/eu")
    restore_timer(database)
    assert len(fire_two_ticks(new_engine(), source="/us")) == 4


def received(label, *, raised_at=None, topic="orders", **fields):
    """Return an event with a time-ordered id. By default, its version is also its time."""
    message_id = f"{raised_at or int(label[1:]):08}-0000-7000-8000-{ord(label[0]):012}"
    (event,) = events(label, **({"message_id": message_id} | fields))
    return attrs.evolve(event, topic=topic)


def late_warnings(caplog):
    return [message for message in caplog.messages if "after a later version" in message]


@pytest.fixture(params=["finished", "waiting", "in the same batch"])
def store_after(request, warm_store):
    """Store events after others, which are in each possible state."""

    def store(earlier, later):
        if request.param == "in the same batch":
            warm_store.store([*earlier, *later])
            return
        warm_store.store(earlier)
        if request.param == "finished":
            finish(warm_store, claim(warm_store))
        warm_store.store(later)

    return store


@on_every_database
def test_a_late_event_is_stored_with_a_warning(store_after, database, caplog):
    store_after([received("a1"), received("a4")], [received("b1"), received("a2"), received("a3")])

    (warning,) = late_warnings(caplog)
    assert "order 'a', version 2) has reached subscriber 'ship'" in warning
    assert len(states(database, "aggregate_id = 'a'")) == 4


@on_every_database
def test_a_waiting_version_is_found_behind_many_finished_ones(warm_store, caplog):
    warm_store.store([received(f"a{version}") for version in range(1, 20)])
    finish(warm_store, claim(warm_store))
    warm_store.store([received("a20"), received("a30")])

    warm_store.store([received("a21", headers=BROADCAST)])

    assert len(late_warnings(caplog)) == 1


@on_every_database
def test_normal_arrivals_cause_no_warning(store_after, warm_store, caplog):
    warm_store.register([SHIP, attrs.evolve(SHIP, event_type="other")])
    arrivals = {
        "the next version, from a slow clock": received("a6", raised_at=4),
        "the same version": received("b5", raised_at=4, event_index=1),
        "a recreated aggregate": received("c1", raised_at=6),
        "another topic": received("d1", topic="payments"),
        "another broadcast": received("e1", event_type="other", headers=BROADCAST),
        "no version": received("f1", aggregate_version=None),
        "an id without a time": received("g1", message_id="0"),
        "another aggregate": received("h1"),
    }

    store_after([received(f"{key}5") for key in "abcdefg"], list(arrivals.values()))
    warm_store.store([received("a5")])  # a duplicate

    assert not late_warnings(caplog)


@pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)
def test_the_check_does_not_read_the_history_of_an_aggregate(warm_store, engine):
    warm_store.store([received(f"a{version}") for version in range(1, 300)])
    finish(warm_store, claim(warm_store))

    def count_reads(connection):
        counters = connection.execute(sa.text("SHOW SESSION STATUS LIKE 'Handler_read%'"))
        return sum(int(value) for _, value in counters)

    with engine.begin() as connection:
        before = count_reads(connection)
        warm_store.store_in(connection, [received("a300")])
        assert count_reads(connection) - before < 100


@on_postgresql
def test_the_statement_that_stores_events_fits_the_cache_of_psycopg(engine):
    transactions = DeliveryTransactions(engine, TABLES, HOUR)
    outbox = Base.metadata.tables["outbox_message"]
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, outbox=outbox)
    with contextlib.closing(transactions), statements_of(engine) as statements:
        store.register([SHIP])
        for label in ("a1", "a2"):
            store.store([received(label)])

    statement = next(text for text in statements if "is_stored" in text)
    with_schema = re.sub(r"\b(?=durable_|outbox_)", "messaging.", statement)
    assert len(with_schema) <= 4096
