"""With a broker, a subscribed event is listed as the service's own, or comes from a topic."""

import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Router, enqueue
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.registry.boundary.services import (
    Mail,
    Overdue,
    Pack,
    Packed,
    Paid,
    collecting,
    saga_router,
)

_COMMAND = {"event.topic.warehouse.pack": "packing"}


class Parcel(DomainEvent): ...


class Lost(Parcel, name="shop.parcel.lost"): ...


def start_without_roles(app):
    app.start(roles=[])
    app.shutdown()


def consumed_topics(app):
    receivers = [receiver for event in catalogue_of(app).events for receiver in event.receivers]
    return {topic for receiver in receivers for topic in receiver.topics}


@pytest.mark.parametrize("roles", [[], "write", ["write", "relay", "consume"]], ids=str)
def test_an_unlisted_event_without_a_topic_fails_the_start(service, roles):
    app = service(routers=[collecting([], Packed)])

    with pytest.raises(ConfigurationError, match=r"warehouse\.packed.*add Packed to.*topic="):
        app.start(roles=roles)


def test_doctor_and_the_tester_report_it_too(service):
    app = service(routers=[collecting([], Packed)], roles="write")

    (result,) = [found for found in app.run_checks(skip=["broker"]) if found.check == "subscribers"]
    assert [finding.severity for finding in result.findings] == [Severity.ERROR]
    with OutboxTester(app) as outbox, pytest.raises(ConfigurationError, match="not listed"):
        outbox.deliver(Packed(aggregate_id="1"))


def test_a_read_model_is_not_advised_to_name_a_topic(service):
    table = sa.Table("parcels", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    router = Router()

    @router.read_model("parcels", tables=[table])
    def add(event: Packed, session: orm.Session) -> None: ...

    app = service(routers=[router], metadata=table.metadata, archive=True)

    with pytest.raises(ConfigurationError, match=r"add Packed to.*a read model cannot take"):
        app.start()


def test_each_member_of_a_union_is_checked(service):
    app = service(events=[Paid], routers=[collecting([], Paid | Packed)])

    with pytest.raises(ConfigurationError, match=r"warehouse\.packed") as raised:
        app.start()

    assert len(raised.value.problems) == 1


@pytest.mark.parametrize(
    ("event_type", "arguments", "topics"),
    [
        (Paid, {"events": [Paid]}, set()),
        (Lost, {"events": [Parcel]}, set()),
        (Parcel, {"events": [Lost]}, set()),
        (Mail, {}, set()),
        (Mail, {"topic": None}, set()),
        (Mail, {"settings": {"event.topic.shop.mail": "mails"}}, set()),
        (Packed, {"broker": None, "topic": None}, set()),
        (Packed, {"settings": {"event.topic.subscriber.collector": "depot"}}, {"depot"}),
        (Packed, {"formats": {"shop": lambda _: None}}, {"shop"}),
    ],
    ids=[
        "listed",
        "base-listed",
        "base-subscribed",
        "job",
        "job-without-any-topic",
        "job-with-a-topic",
        "no-broker",
        "subscriber-setting",
        "format",
    ],
)
def test_a_subscriber_without_the_argument_topic(service, event_type, arguments, topics):
    app = service(routers=[collecting([], event_type)], **arguments)

    start_without_roles(app)

    assert consumed_topics(app) == topics


def test_the_topic_of_one_subscriber_serves_all_subscribers_of_the_event(service):
    named = collecting([], Packed, "named", topic="warehouse")
    app = service(routers=[collecting([], Packed), named])

    start_without_roles(app)

    assert consumed_topics(app) == {"warehouse"}


def test_a_recurring_event_needs_no_listing(service):
    received = []
    app = service(routers=[collecting(received, Overdue)])
    app.recurring("nightly", "0 3 * * *", event=Overdue)

    with OutboxTester(app) as outbox:
        outbox.advance(dt.timedelta(days=1))

    assert received == ["nightly"]


@pytest.mark.parametrize(
    ("events", "topic", "advice"),
    [
        ([Overdue], None, r'topic=\{Packed: "its topic"\}'),
        ([], {Overdue: None}, r'topic=\{Packed: "its topic"\}'),
        ([], {Packed: "warehouse"}, "raises or schedules it, add Overdue to"),
    ],
)
def test_a_saga_declares_its_reply_and_its_timeout(service, events, topic, advice):
    app = service(settings=_COMMAND, events=[Paid, Pack, *events], routers=[saga_router(topic)])

    with pytest.raises(ConfigurationError, match=advice) as raised:
        app.start()

    assert len(raised.value.problems) == 1


@pytest.mark.parametrize("events", [[Paid], [Pack]], ids=["unlisted", "listed"])
def test_a_job_without_a_subscriber_or_a_topic_names_both_ways_out(service, events):
    app = service(events=events)
    both = r"subscriber with Pack.*set event\.topic\.warehouse\.pack"

    with app.session() as session, pytest.raises(SubscriptionError, match=both):
        enqueue(session, Pack())


def test_a_command_needs_a_broker(service):
    app = service(settings=_COMMAND, events=[Pack], broker=None, topic=None)

    with app.session() as session, pytest.raises(SubscriptionError, match="pass a broker"):
        enqueue(session, Pack())


def test_an_invalid_topic_of_a_command_is_rejected(service):
    with pytest.raises(ConfigurationError, match=r"event\.topic\.warehouse\.pack"):
        service(settings={"event.topic.warehouse.pack": "two words"}, events=[Pack])


def test_a_job_that_is_served_elsewhere_cannot_have_a_subscriber_without_a_topic(service):
    settings = {"durable.served-elsewhere": "shop.mail"}

    with pytest.raises(ConfigurationError, match="'collector' would never run it"):
        service(settings=settings, routers=[collecting([], Mail)]).start()

    start_without_roles(service(settings=settings, routers=[collecting([], Mail, topic="shop")]))


def test_a_job_that_is_served_elsewhere_needs_a_topic(service):
    app = service(settings={"durable.served-elsewhere": "shop.mail"}, events=[Mail], topic=None)

    with pytest.raises(ConfigurationError, match=r"set event\.topic\.shop\.mail"):
        app.start()


def test_the_catalogue_publishes_a_command_but_no_local_job(service):
    settings = _COMMAND | {"event.topic.shop.mail": "mails"}
    app = service(settings=settings, events=[Pack], routers=[collecting([], Mail)])

    topics = {event.name: event.topics for event in catalogue_of(app).events}

    assert topics == {"shop.mail": [], "warehouse.pack": ["packing"]}
