"""What crosses the boundary of a service, and what stays inside it."""

import datetime as dt

import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import AggregateMessageEnvelope
from pragmatic_ddd_app import Router, enqueue
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.adapters.app.registry.boundary.services import (
    Mail,
    Overdue,
    Pack,
    Packed,
    Paid,
    collecting,
    outcome_of,
    record,
    saga_router,
)
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.durable.service import PATIENCE, rows
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")


def streams(client, topic):
    return list(client.scan_iter(f"*{topic}*", count=10_000, _type="stream"))


def entries(client, topic):
    return sum(client.xlen(stream) for stream in streams(client, topic))


def commit(app, job, **schedule):
    with app.session() as session, session.begin():
        enqueue(session, job, **schedule)


def wait_for_last(received, *apps):
    """A topic has one stream, so the earlier messages were stored or dropped before "last"."""
    eventually(lambda: "last" in received, lambda: received)
    assert all(app.wait_until_idle(PATIENCE) for app in apps)


def test_a_service_without_topics_joins_no_group_and_keeps_its_jobs(service, topic, client):
    received = []
    settings = {"event.topic.shop.mail": f"{topic}-mails"}
    routers = [collecting(received, Paid | Mail)]

    with service(topic, settings, events=[Paid], routers=routers) as app:
        record(app, Paid(aggregate_id="event"))
        commit(app, Mail(aggregate_id="job"))
        eventually(lambda: sorted(received) == ["event", "job"])

    (stream,) = streams(client, topic)
    assert client.xlen(stream) == 1
    assert client.xinfo_groups(stream) == []


def test_a_consumer_that_knows_only_a_former_name_gets_a_renamed_event(service, topic):
    class Settled(DomainEvent, name="shop.settled", aliases=("shop.bought", Paid.event_type)): ...

    class Other(DomainEvent, name="shop.other"): ...

    received = []
    copied = {"pragmatic-ddd-aliases": Paid.event_type}  # as if it forwarded another's headers
    shop = service(topic, events=[Settled, Other], headers=lambda: copied)
    billing = service(f"{topic}-billing", routers=[collecting(received, Paid, topic=topic)])

    with shop, billing:
        record(shop, Other(aggregate_id="other"))
        assert shop.wait_until_idle(PATIENCE)
        copied.clear()
        record(shop, Settled(aggregate_id="last"))
        wait_for_last(received, billing)

    assert received == ["last"]


def test_a_saga_sends_a_command_to_another_service_and_gets_the_reply(service, topic, caplog):
    commands = f"{topic}-commands"
    shop = service(
        f"{topic}-shop",
        {"event.topic.warehouse.pack": commands},
        events=[Paid, Overdue, Pack],
        routers=[saga_router({Packed: f"{topic}-warehouse"})],
    )
    packing = Router()

    @packing.subscriber("packer", topic=commands)
    def pack(command: Pack) -> None:
        record(warehouse, Packed(aggregate_id=command.aggregate_id))

    warehouse = service(f"{topic}-warehouse", events=[Packed], routers=[packing])

    with shop, warehouse:
        record(shop, Paid(aggregate_id="1"))
        eventually(lambda: outcome_of(shop, "1") == "packed")

    stored = rows(shop.engine, "SELECT event_type FROM durable_delivery ORDER BY id")
    assert stored == [("shop.paid",), ("warehouse.packed",)]
    assert not caplog.records


@pytest.mark.parametrize("route", ["own-topic", "served-elsewhere"])
def test_immediate_delayed_recurring_and_direct_commands_arrive(service, topic, route):
    received = []
    settings = {"event.topic.warehouse.pack": topic}
    if route == "served-elsewhere":
        settings = {"durable.served-elsewhere": "warehouse.pack"}
    schedule = Router()
    schedule.cron("cron", "0 3 * * *", job=Pack)
    shop = service(f"{topic}-shop", settings, topic=topic, events=[Pack], routers=[schedule])
    warehouse = service(f"{topic}-warehouse", routers=[collecting(received, Pack, topic=topic)])

    with shop, warehouse:
        (tick,) = shop.timers.search().entries
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("UPDATE durable_timer SET fire_at = created_at")
        commit(shop, Pack(aggregate_id="now"))
        commit(shop, Pack(aggregate_id="delayed"), after=dt.timedelta(milliseconds=1))
        shop.event_manager.publish(Pack(aggregate_id="direct"))
        eventually(lambda: len(received) == 4, lambda: received)

    assert sorted(received) == [tick.name, "delayed", "direct", "now"]
    assert rows(shop.engine, "SELECT id FROM durable_delivery") == []


@pytest.mark.parametrize("is_consumed", [False, True], ids=["not-consumed", "consumed"])
def test_direct_publishing_reaches_own_subscribers_once(service, topic, client, is_consumed):
    first = []
    second = []
    routers = [
        collecting(first, Paid, "first", topic=topic if is_consumed else None),
        collecting(second, Paid, "second"),
    ]

    with service(topic, events=[Paid], routers=routers) as app:
        app.event_manager.publish(Paid(aggregate_id="all"))
        app.event_manager.publish(Paid(aggregate_id="one"), subscriber="second", only_this=True)
        assert entries(client, topic) == 2
        with service(f"{topic}-other", topic=topic, events=[Paid]) as other:
            record(other if is_consumed else app, Paid(aggregate_id="last"))
            wait_for_last(first, app)

    assert sorted(first) == ["all", "last"]
    assert sorted(second) == ["all", "last", "one"]


def test_a_directly_published_job_never_reaches_the_broker(service, topic, client):
    received = []

    with service(topic, events=[Pack], routers=[collecting(received, Mail)]) as app:
        app.event_manager.publish(Mail(aggregate_id="1"))
        with pytest.raises(SubscriptionError, match=r"warehouse\.pack has no subscriber"):
            app.event_manager.publish(Pack())
        eventually(lambda: received == ["1"])

    assert entries(client, topic) == 0


def test_a_broadcast_reaches_own_subscribers_only_on_a_topic_of_theirs(service, topic):
    received = []
    named = collecting(received, Packed, "named", topic=f"{topic}-named")

    with service(topic, events=[Paid], routers=[collecting(received, Paid), named]) as app:
        for key, event, to in [
            ("partners", Paid, f"{topic}-partners"),
            ("own", Paid, topic),
            ("last", Packed, f"{topic}-named"),
        ]:
            envelope = AggregateMessageEnvelope(
                message_id=key,
                message_type=event.event_type,
                aggregate_type="order",
                aggregate_id=key,
                occurred_at=dt.datetime.now(dt.UTC),
                payload=app.outbox.encoding.serializer.serialize(event(aggregate_id=key)),
            )
            app.messenger.send(to, envelope)
        wait_for_last(received, app)

    assert sorted(received) == ["last", "own"]


def test_an_own_event_on_a_topic_in_formats_returns_through_the_broker(service, topic):
    received = []
    arguments = {"events": [Paid], "formats": {topic: lambda _: None}}

    with service(topic, routers=[collecting(received, Paid)], **arguments) as app:
        app.event_manager.publish(Paid(aggregate_id="direct"))
        record(app, Paid(aggregate_id="own"))
        assert app.wait_until_idle(PATIENCE)
        with service(f"{topic}-other", topic=topic, events=[Paid]) as other:
            record(other, Paid(aggregate_id="last"))
            wait_for_last(received, app)

    assert sorted(received) == ["direct", "last", "own"]


def test_the_topic_in_a_subscribers_setting_is_consumed(service, topic):
    received = []
    settings = {"event.topic.subscriber.collector": f"{topic}-warehouse"}
    shop = service(topic, settings, routers=[collecting(received, Packed)])

    with shop, service(f"{topic}-warehouse", events=[Packed]) as warehouse:
        record(warehouse, Packed(aggregate_id="1"))
        eventually(lambda: received == ["1"])


@pytest.mark.parametrize(
    ("name", "group", "names_topic", "expected"),
    [
        ("shop", "shop", False, []),
        ("shop", "shop", True, []),
        ("shop", "shard", False, []),
        ("shop", "reports", True, ["1"]),
        ("reports", "reports", False, ["1"]),
    ],
    ids=["same-group", "same-group-named", "other-group", "reporting-copy", "other-service"],
)
def test_a_shared_topic_delivers_what_was_not_stored_for_the_reader(
    service, topic, caplog, *, name, group, names_topic, expected
):
    own = []
    received = []
    shared = {"topic": topic, "events": [Paid, Packed]}
    with service(group=f"{topic}-shop", routers=[collecting(own, Paid)], **shared) as shop:
        record(shop, Paid(aggregate_id="1"))
        eventually(lambda: own == ["1"])
    with service("warehouse", **shared) as warehouse:
        record(warehouse, Packed(aggregate_id="last"))
        assert warehouse.wait_until_idle(PATIENCE)
    routers = [
        collecting(received, Paid, topic=topic if names_topic else None),
        collecting(received, Packed, "packed", topic=topic, start="earliest"),
    ]

    with service(name, group=f"{topic}-{group}", routers=routers, **shared) as reader:
        wait_for_last(received, reader)

    assert sorted(received) == [*expected, "last"]
    assert not caplog.records


def test_a_dead_letter_is_redriven_only_to_a_topic_that_is_still_consumed(service, topic):
    def release(consumed):
        routers = [collecting([], Packed, topic=consumed)]
        return service(topic, events=[Packed], routers=routers).dead_letters

    def reject(_):
        raise ValueError("unreadable")

    foreign = f"{topic}-warehouse"
    warehouse = service(foreign, events=[Packed])
    config = RedisConfig(
        url=servers.redis_url(), consumer_group=topic, max_attempts=1, partitions=1
    )
    consumer = RedisStreamsEventManager(config, warehouse.outbox.encoding.serializer, only(foreign))
    consumer.register_subscriber("collector", Packed, reject)
    with consumer, warehouse:
        record(warehouse, Packed(aggregate_id="1"))
        eventually(release(foreign).search)

    for consumed in (None, f"{topic}-other"):
        (letter,) = release(consumed).search()
        assert release(consumed).redrive([letter.id]) == 0
        assert f"no subscriber of this application consumes {foreign}" in letter.problem
    assert release(foreign).redrive([letter.id]) == 1
