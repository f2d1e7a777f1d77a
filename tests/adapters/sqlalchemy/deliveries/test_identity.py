"""Reused row ids, missing subscriptions, shared event ids and resent events."""

import datetime as dt
import uuid

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events.formats import checked_formats, decode_foreign
from pragmatic_ddd.errors import ClaimLostError, OutboxStoreError
from pragmatic_ddd.ports.consumer import Addressee
from pragmatic_ddd.ports.message_headers import REDRIVEN
from pragmatic_ddd_app import ForeignMessage
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.selection import SubscriberSql
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support import servers
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    rows,
    states,
)
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish, labels
from tests.support.durable.workflow import Parcel, idle
from tests.support.waiting import eventually

NAMES = {
    "step": ("step", "old-step"),
    "old-step": ("step", "old-step"),
    "echo": ("echo", "old-echo"),
    "old-echo": ("echo", "old-echo"),
}


class Renamed(DomainEvent, name="durable.renamed", aliases=("durable.former",)):
    pass


@pytest.fixture
def store(transactions):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, "shop", HOUR, event_names=NAMES)
    store.register([attrs.evolve(SHIP, event_type=name) for name in (*NAMES, "unknown")])
    return store


def execute(engine, statement):
    with engine.begin() as connection:
        connection.exec_driver_sql(statement)


def stored_ids(engine, subscriber="ship"):
    query = f"SELECT message_id FROM durable_delivery WHERE subscriber = '{subscriber}' ORDER BY id"
    return [message_id for (message_id,) in rows(engine, query)]


@on_every_database
@pytest.mark.parametrize("column", ["message_id", "queue_key"])
def test_a_stale_owner_does_not_write_to_a_reused_row_id(store, database, column):
    store.store(events("a1 a2"))
    (queue,) = claim(store)
    first = queue.deliveries[0]
    change(database, TABLES.deliveries, TABLES.deliveries.c.id == first.id, **{column: "other"})

    assert not store.mark_started(first)
    for deliveries in ([first], queue.deliveries):
        with pytest.raises(ClaimLostError):
            store.complete(deliveries)
    assert states(database) == [("PENDING", 0)] * 2


def test_an_operator_does_not_delete_a_reused_row_id(store, transactions, database):
    store.store(events("a1"))
    finish(store, claim(store))
    store.store(events("a2"))
    lost_rows = [
        {"id": row_id, "queue_key": queue_key, "message_id": "lost"}
        for row_id, queue_key in rows(database, "SELECT id, queue_key FROM durable_delivery")
    ]
    changes = DeliveryChanges(transactions, SubscriberSql(TABLES, "shop", "ship"))

    changes.delete(lost_rows)
    changes.delete_finished(lost_rows)

    assert stored_ids(database) == ["a1", "a2"]


@on_every_database
def test_a_missing_subscription_is_registered_again_before_storing(store, database, caplog):
    execute(database, "DELETE FROM durable_subscription")
    assert "step" in store.event_types()

    store.store(events("a1"))

    assert labels(claim(store)) == "a1"
    assert "'ship' were missing" in caplog.text


def test_an_event_is_not_acknowledged_while_its_subscription_stays_invisible(store, database):
    execute(database, "DELETE FROM durable_subscription")
    trigger = "hide BEFORE INSERT ON durable_subscription BEGIN SELECT RAISE(IGNORE); END"
    execute(database, f"CREATE TRIGGER {trigger}")
    try:
        with pytest.raises(OutboxStoreError, match="row-level security"):
            store.store(events("a1"))
    finally:
        execute(database, "DROP TRIGGER hide")


def test_a_purge_that_can_delete_nothing_reports_no_progress(store, database):
    store.store(events("a1"))
    finish(store, claim(store))
    trigger = "protect BEFORE DELETE ON durable_delivery BEGIN SELECT RAISE(IGNORE); END"
    execute(database, f"CREATE TRIGGER {trigger}")
    try:
        assert store.purge(older_than=-HOUR, batch_size=1) == 0
    finally:
        execute(database, "DROP TRIGGER protect")


@on_every_database
def test_different_events_with_one_id_are_each_stored_once(store, database, caplog):
    batch = [
        *events("a1"),
        *events("a1", event_type="echo"),
        *events("a1", aggregate_id="b"),
        *events("a1", aggregate_id="c"),
    ]
    store.store(batch + batch)
    store.store(batch[::-1] + events("a1", event_type="old-echo"))

    query = "SELECT event_type, aggregate_id, headers FROM durable_delivery ORDER BY id"
    original = '{"original-event-id": "a1"}'
    assert rows(database, query) == [
        ("step", "a", "{}"),
        ("echo", "a", original),
        ("step", "b", original),
        ("step", "c", original),
    ]
    assert stored_ids(database)[:2] == ["a1", "294aebed-eaa3-5763-b050-e406f403d053"]
    assert caplog.text.count("has the same id") == 1


@pytest.mark.parametrize(
    ("difference", "is_reported"),
    [
        ({"event_type": "old-step"}, False),
        ({"aggregate_type": ""}, False),
        ({"event_type": "unknown"}, True),
        ({"aggregate_type": "renamed"}, True),
        ({"aggregate_type": "", "aggregate_id": "part"}, True),
    ],
)
def test_a_copy_under_another_name_is_dropped(store, database, caplog, difference, is_reported):
    store.store(events("a1"))
    store.store(events("a1", **difference))

    assert stored_ids(database) == ["a1"]
    assert ("dropped as a duplicate" in caplog.text) == is_reported


def test_only_the_colliding_subscriber_and_its_dependents_get_a_derived_id(store, database):
    audit = attrs.evolve(MAIL, subscriber="audit", event_type="echo")
    store.register([attrs.evolve(MAIL, event_type="echo", depends_on=["ship"]), audit])
    store.store(events("a1"))
    finish(store, claim(store))
    store.store(events("a1", event_type="echo"))

    assert stored_ids(database, "audit") == ["a1"]
    assert not claim(store, "mail", event_type="echo", depends_on=["ship"])
    finish(store, claim(store, event_type="echo"))
    assert claim(store, "mail", event_type="echo", depends_on=["ship"])


def test_an_application_tells_an_alias_from_another_event(new_engine, caplog):
    app = an_app(new_engine(), events=[Renamed, Echo])
    handled = []
    app.subscriber("ship", event_type=Renamed | Echo)(lambda event: handled.append(type(event)))
    with app:
        for name in ("durable.former", "durable.renamed", "durable.echo"):
            (event,) = events("a1", event_type=name, payload=b'{"aggregate_id":"a","label":""}')
            app.event_manager.publish_stored(event.message)
        idle(app)

    assert handled == [Renamed, Echo]
    assert "dropped" not in caplog.text


def change_parcel(app, parcel_id, label):
    with app.session() as session, session.begin():
        parcel = session.get(Parcel, parcel_id) or Parcel(id=parcel_id)
        parcel.collect_event(Step(aggregate_id=parcel_id, label=label))
        session.add(parcel)
    idle(app)


@on_every_database
@pytest.mark.parametrize("is_recreated", [False, True])
def test_without_a_broker_a_resent_event_does_not_follow_a_later_one(
    app, new_engine, caplog, is_recreated
):
    with app:
        change_parcel(app, 1, "overtaken")
        change_parcel(app, 2, "in order")
    if is_recreated:  # the later event then has no later version
        execute(app.engine, "DELETE FROM parcels")
    released_at = dt.datetime.now(dt.UTC)
    handled = []
    release = an_app(new_engine())
    release.subscriber("index", event_type=Step)(lambda event: handled.append(event.label))
    with release:
        change_parcel(release, 1, "later")
        # Only the earlier events, so that the group has stored none of the copies.
        release.operations.resend(since=released_at - HOUR, until=released_at)
        idle(release)

    assert handled == ["later", "in order"]
    assert "withheld from subscriber 'index'" in caplog.text


@on_every_database
@pytest.mark.parametrize(("headers", "expected"), [({}, "a2"), ({REDRIVEN: "true"}, "a2 a1")])
def test_a_redriven_dead_letter_is_not_withheld(new_store, engine, headers, expected):
    store = new_store(engine)
    store.register([MAIL])
    # A hand-wired consumer has left a delayed copy for one subscriber, and a dead letter for all.
    delayed_copy = attrs.evolve(events("a1")[0], addressee=Addressee(subscriber="mail"))
    store.store([delayed_copy, *events("a2")])

    store.store(events("a1", headers=headers))

    assert labels(claim(store)) == expected
    assert labels(claim(store, "mail")) == "a1 a2"


@on_every_database
def test_an_own_event_with_a_brokers_receipt_counts_as_resent(app, new_engine, caplog):
    handled = []
    app.subscriber("index", event_type=Step)(lambda event: handled.append(event.label))
    with app:
        change_parcel(app, 1, "first")
    writer = an_app(new_engine(), roles=[])
    with writer.session() as session, session.begin():
        session.get(Parcel, 1).collect_event(Step(aggregate_id=1, label="overtaken"))
    sent = {"status": "SENT", "sent_at": app.operations.database_time(), "receipt": "1-0 on shop"}
    change(app.engine, app.store.table, app.store.table.c.status == "PENDING", **sent)

    with app:
        change_parcel(app, 1, "last")
        for _ in range(2):
            app.operations.resend(since=dt.datetime.now(dt.UTC) - HOUR)
            idle(app)

    assert handled == ["first", "last"]
    assert "withheld from subscriber 'index'" in caplog.text


def test_the_events_of_a_recreated_aggregate_are_not_withheld(app, database):
    handled = []
    app.subscriber("index", event_type=Step)(lambda event: handled.append(event.label))
    with app:
        change_parcel(app, 1, "created")
        change_parcel(app, 1, "changed")
        execute(database, "DELETE FROM parcels")
        change_parcel(app, 1, "recreated")

    assert handled == ["created", "changed", "recreated"]

    # A subscriber that lacks only the last event, whose version is not the highest.
    execute(
        database, "DELETE FROM durable_delivery WHERE id = (SELECT max(id) FROM durable_delivery)"
    )
    with app:
        app.operations.resend(since=dt.datetime.now(dt.UTC) - HOUR)
        idle(app)
    assert handled[3:] == ["recreated"]


def test_a_repeated_event_does_not_follow_a_later_one_of_its_batch(store):
    store.store(events("a1"))
    store.register([MAIL])
    store.store(events("a2 a1"))

    assert labels(claim(store, "mail")) == "a2"


def test_an_event_with_a_derived_id_is_deduplicated_after_the_first_is_purged(store, database):
    store.store(events("a1"))
    finish(store, claim(store))
    store.store(events("a1", aggregate_id="b"))
    assert store.purge(older_than=-HOUR, batch_size=10) == 1
    store.store(events("a1", aggregate_id="b"))

    assert len(stored_ids(database)) == 1


def test_a_generated_aggregate_id_does_not_make_a_duplicate_a_new_event(store, database):
    def decode(_message):
        return Step(event_id="payment", aggregate_id=str(uuid.uuid4()), label="")

    store.register([attrs.evolve(SHIP, event_type=Step.event_type)])
    message = ForeignMessage(topic="billing", id="1", body=b"")
    topic_format = checked_formats({"billing": decode})["billing"]
    serializer = OrjsonEventSerializer(EventTypeRegistry(Step))
    for _ in range(2):
        store.store([decode_foreign(message, topic_format, serializer, where="billing")])

    assert len(stored_ids(database)) == 1


@pytest.mark.service("redis")
def test_another_services_resent_event_that_never_arrived_is_handled(
    new_engine, database, tmp_path
):
    name = f"resent-{uuid.uuid4().hex}"
    options = {"broker": servers.redis_url(), "topic": name}
    engine = sa.create_engine(f"sqlite:///{tmp_path}/sender.db", poolclass=sa.NullPool)
    sender = an_app(engine, group=f"{name}-sender", **options)
    Parcel.metadata.create_all(engine)
    receiver = an_app(new_engine(), group=name, **options)
    handled = []
    subscribe = receiver.subscriber("index", event_type=Step, topic=name)
    subscribe(lambda event: handled.append(event.label))
    with receiver, sender:
        change_parcel(sender, 1, "lost")
        change_parcel(sender, 1, "later")
        eventually(lambda: states(database) == [("DONE", 0)] * 2)
        execute(database, "DELETE FROM durable_delivery WHERE aggregate_version = 1")
        sender.operations.resend(since=dt.datetime.now(dt.UTC) - HOUR)
        eventually(lambda: handled == ["lost", "later", "lost"])
