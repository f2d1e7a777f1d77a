"""Decoders and Java's formats, and the mistakes that are rejected before any message is sent."""

import datetime as dt
import gzip
import uuid
from decimal import Decimal

import attrs
import orjson
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events.formats import Unrecognized, checked_formats, decode_foreign
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.errors import (
    ConfigurationError,
    EventDeserializationError,
    EventSerializationError,
    SubscriptionError,
)
from pragmatic_ddd.ports.consumer import EVERYBODY
from pragmatic_ddd_app import Application, ForeignMessage, JavaBroadcastFormat, JavaFormat
from pragmatic_ddd_app.catalogue.asyncapi import asyncapi_of
from pragmatic_ddd_app.catalogue.model import catalogue_of
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.java_peer import VALUES, ZONE, Paid, Shipped, StockChanged
from tests.support import servers


class Sparse(DomainEvent, name="formats.sparse"):
    at: dt.datetime | None = None
    wait: dt.timedelta | None = None
    raw: bytes | None = None
    by_number: dict[int, Decimal] | None = None
    image_url: str | None = "default.png"


class Tagged(DomainEvent, name="formats.tagged"):
    amounts: list[Decimal | dt.date]


class Clashing(DomainEvent, name="formats.clashing"):
    version: str


KAFKA = f"kafka://{servers.kafka_bootstrap()}"
EVENTS = [Paid, Sparse, StockChanged, Tagged, Clashing]
SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(*EVENTS))
JAVA = JavaFormat(
    {"Paid": Paid, "Sparse": Sparse}, send_to={Paid: ["a", "b"], Sparse: "a"}, timezone=ZONE
)
UUID = str(uuid.UUID(int=7))


def read(format_, body=b"{}", **fields):
    message = ForeignMessage(body=body, topic="t", **fields)
    found = decode_foreign(message, checked_formats({"t": format_})["t"], SERIALIZER, where="it")
    if (stored := getattr(found, "message", None)) is None:
        return found
    event = SERIALIZER.deserialize(stored.payload, event_type=stored.event_type, event_version=1)
    assert event.event_id == stored.message_id
    return event


def copy(members='"x":1', name="Sparse"):
    data = f'{{"eventId":"e","entityId":"a",{members}}}'
    return orjson.dumps({"name": "mail", "realEventName": name, "eventData": data})


@pytest.fixture
def application(tmp_path):
    def create(formats, **options):
        engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
        broker = f"rocketmq://{servers.rocketmq_name_server()}"
        options = {"broker": broker, "group": "g", "topic": "t"} | options
        metadata = sa.MetaData()
        app = Application.service(
            "shop", engine, metadata=metadata, events=EVENTS, formats=formats, **options
        )
        metadata.create_all(engine)
        return app

    return create


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"event_id": UUID}, f"t:formats.sparse:{UUID}"),
        ({"event_id": "7"}, "t:formats.sparse:7"),
        ({}, "t:formats.sparse:m1:a3a6bf43"),
    ],
)
def test_a_decoded_event_has_a_stable_unique_id(fields, expected):
    assert read(lambda _: Sparse(**{"aggregate_id": "a"} | fields), id="m1").event_id == expected


@pytest.mark.parametrize(
    ("format_", "body", "problem"),
    [
        (lambda _: Sparse(aggregate_id="a"), b"", "must set a stable event_id"),
        (lambda _: Shipped(aggregate_id="a", event_id="e", **VALUES), b"", "add Shipped to"),
        (ForeignMessage.json, b"\xef\xbb\xbf{}", "an event or None, got dict"),
        (ForeignMessage.json, b"[" * 255 + b"]" * 255, "at most 254 levels"),
        (ForeignMessage.json, b"NaN", "finite"),
        (ForeignMessage.json, b" " * (8 * 1024 * 1024 + 1), "at most 8388608 bytes"),
        (JAVA, b"\xff", "UnicodeDecodeError"),
        (JAVA, b'{"payload":{}}', "needs JavaBroadcastFormat"),
        (JAVA, copy('"x":' + "[" * 10_000), "at most 254 levels"),
        (JAVA, copy('"eventId":null'), "eventId.*is missing"),
        (JAVA, copy(name="Paid"), "big_id.*is missing"),
        (JAVA, copy('"raw":[300]'), "raw.*expected bytes"),
        (JavaFormat({"Sparse": Sparse}), copy('"at":"2026-01-02 03:04:05"'), "timezone="),
        (JavaBroadcastFormat(Sparse), copy(), "needs JavaFormat"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unreadable_message_is_explained(format_, body, problem):
    with pytest.raises(EventDeserializationError, match=problem):
        read(format_, body)


@pytest.mark.parametrize(
    ("members", "field", "expected"),
    [
        ('"at":"2026-01-02 08:00:00"', "at", dt.datetime(2026, 1, 2, tzinfo=dt.UTC)),
        ('"at":"2026-01-02T09:00:00[Asia/Tokyo]"', "at", dt.datetime(2026, 1, 2, tzinfo=dt.UTC)),
        ('"at":86400000', "at", dt.datetime(1970, 1, 2, tzinfo=dt.UTC)),
        ('"wait":"PT-1H-1M-0.5S"', "wait", -dt.timedelta(seconds=3660.5)),
        ('"raw":[-1,1]', "raw", b"\xff\x01"),
        ('"byNumber":{-1:0.1,2:3}', "by_number", {-1: Decimal("0.1"), 2: 3}),
        ('"imageURL":"{1:2}"', "image_url", "{1:2}"),
        ('"x":1', "image_url", None),
    ],
)
def test_java_spellings_are_read(members, field, expected):
    assert getattr(read(JAVA, copy(members)), field) == expected


def test_each_copy_has_java_spellings_and_reads_back():
    event = Paid(aggregate_id="a", aggregate_version=3, operation_code="PAY", **VALUES)
    bodies = JAVA.encode(direct_message(event, SERIALIZER), EVERYBODY, SERIALIZER)
    assert [attrs.asdict(read(JAVA, body)) for body in bodies] == [attrs.asdict(event)] * 2
    data = orjson.loads(bodies[0])["eventData"]
    for text in (
        '"raw":[0,127,-128,-1]',
        ":12345678901234567890.50,",
        '{"SHOP":10}',
        '"version":3',
    ):
        assert text in data
    assert '"roundAt":"2026-01-02T03:04:00.000000Z"' in data
    assert '"opensAt":"09:30:00.500000000"' in data


def test_unlisted_classes_are_unrecognized_and_a_wrong_name_is_reported(caplog):
    java = JavaFormat({"Sparse": Sparse}, receive_as={Sparse: "mial"})
    assert isinstance(read(java, copy(name="Other")), Unrecognized)
    assert {read(java, copy()) for _ in range(50)} == {None}
    assert caplog.text.count("such as 'mail'") == 1


def test_a_broadcast_is_selected_by_its_operation():
    java = JavaBroadcastFormat({"COUNT": StockChanged})
    body = {"sourceEventId": "e", "aggregateId": "a", "version": 2, "payload": {"onHand": 7}}
    event = read(java, orjson.dumps(body | {"causeOperation": "COUNT"}))
    assert (event.event_id, event.aggregate_version, event.on_hand) == ("t:e", 2, 7)
    assert isinstance(read(java, orjson.dumps(body)), Unrecognized)


@pytest.mark.parametrize(
    ("cls", "options", "problem"),
    [
        (Shipped, {}, "add it to Application"),
        (Tagged, {}, "needs a type tag"),
        (Clashing, {}, "standard member"),
        (Paid, {"broker": servers.redis_url()}, "needs RocketMQ or Kafka"),
        (Paid, {"broker": KAFKA, "group": "pragmatic_ddd_consumer"}, "another group"),
        (Paid, {"group": "PRAGMATIC_DDD_RMQ_CONSUMER"}, "another group"),
    ],
)
def test_an_unusable_java_format_is_rejected(application, cls, options, problem):
    with pytest.raises(ConfigurationError, match=problem):
        application({"t": JavaFormat({"Event": cls})}, **options)


@pytest.mark.parametrize(
    ("java", "problem"),
    [
        (JavaFormat({"Event": Paid}, send_to={Paid: "mail"}), "send_to needs RocketMQ"),
        (JavaBroadcastFormat(StockChanged), "JavaBroadcastFormat needs RocketMQ"),
    ],
)
def test_kafka_rejects_sending_to_java_and_its_broadcasts(application, java, problem):
    with pytest.raises(ConfigurationError, match=problem):
        application({"t": java}, broker=KAFKA)


def test_a_misspelled_topic_fails_the_start(application):
    with pytest.raises(ConfigurationError, match="names the topic 'tt'"):
        application({"tt": lambda _: None}).start()


def test_an_event_for_java_must_be_routed_to_its_topic(application):
    with pytest.raises(ConfigurationError, match=r"set event\.topic\.java\.paid to orders"):
        application({"orders": JAVA})


def test_a_subscriber_that_does_not_read_the_java_topic_fails_the_start(application):
    app = application({"t": JAVA})
    app.subscriber("s", event_type=Paid, topic="other")(lambda _: None)
    with pytest.raises(ConfigurationError, match="never receive Java's Paid: pass topic='t'"):
        app.start()


@pytest.mark.parametrize(
    ("names", "problem"), [({Paid: []}, "at least one subscriber"), ({Sparse: "a"}, "Java name")]
)
def test_an_invalid_entry_in_receive_as_is_rejected(names, problem):
    with pytest.raises(ValueError, match=problem):
        JavaFormat({"Paid": Paid}, receive_as=names)


def test_a_name_for_an_unknown_field_is_rejected(application):
    with pytest.raises(ConfigurationError, match="the key 'typo'"):
        application({"t": JavaFormat({"Paid": Paid}, names={"product_code": "a", "typo": "b"})})


def test_receive_as_addresses_only_its_class_and_omits_no_subscriber(application):
    java = JavaFormat({"Paid": Paid, "Sparse": Sparse}, receive_as={Paid: "pack"})
    assert java.decode(ForeignMessage(body=copy()), SERIALIZER).subscriber is None
    with pytest.raises(SubscriptionError, match="delivers Paid only to pack"):
        application({"t": java}).subscriber("s", event_type=Paid)(lambda _: None)


@pytest.mark.parametrize(
    ("name", "depends_on", "problem"),
    [("b", ["a"], "both its own copy"), ("c", ["a", "b"], "separate copies")],
)
def test_a_subscriber_that_two_copies_would_reach_is_rejected(
    application, name, depends_on, problem
):
    app = application({"t": JavaFormat({"Paid": Paid}, receive_as={Paid: ["a", "b"]})})
    app.subscriber("dependent", event_type=Paid, depends_on=["a"])(lambda _: None)
    with pytest.raises(SubscriptionError, match=problem):
        app.subscriber(name, event_type=Paid, depends_on=depends_on)(lambda _: None)


def test_predecessors_are_rejected_only_if_their_copies_differ(application):
    app = application({"t": JavaFormat({"Paid": Paid}, receive_as={Paid: ["a", "z"]})})
    for name, depends_on in {"b": ["a"], "c": ["a"], "d": ["b", "c"], "e": ["d", "y"]}.items():
        app.subscriber(name, event_type=Paid, depends_on=depends_on)(lambda _: None)
    with pytest.raises(SubscriptionError, match="'e': its predecessors get separate copies"):
        app.subscriber("y", event_type=Paid, depends_on=["z"])(lambda _: None)


@pytest.mark.parametrize("receive_as", [{}, {Sparse: "mail"}])
def test_an_addressed_copy_can_exclude_the_dependents(receive_as):
    message = ForeignMessage(body=orjson.dumps(orjson.loads(copy()) | {"onlyThis": True}))
    java = JavaFormat({"Sparse": Sparse}, receive_as=receive_as)
    found = decode_foreign(message, java, SERIALIZER, where="it")
    assert found.addressee.only_this == bool(receive_as)


def test_a_name_in_receive_as_without_a_subscriber_or_a_copy_is_reported(application):
    java = JavaFormat({"Paid": Paid}, send_to={Paid: "a"}, receive_as={Paid: ["a", "b"]})
    app = application({"t": java})
    app.subscriber("b", event_type=Paid, ordered=False)(lambda _: None)
    assert severities(app, "'a' for Paid, but no subscriber handles its copies") == ["error"]
    assert severities(app, "'b' for Paid, but this service sends it no copy") == ["warning"]
    with pytest.raises(ConfigurationError, match="'a' for Paid"), app:
        pass

    worker = application({"t": java}, settings={"durable.served-elsewhere": "a"})
    worker.subscriber("b", event_type=Paid, ordered=False)(lambda _: None)
    assert not severities(worker, "'a' for Paid")


def severities(app, text):
    findings = [found for result in app.run_checks(skip=["broker"]) for found in result.findings]
    return [finding.severity for finding in findings if text in finding.problem]


def test_an_event_cannot_be_sent_to_two_java_topics(application):
    application({"t": JAVA, "mail": JAVA})
    with pytest.raises(ConfigurationError, match="an event has one topic"):
        application({"t": JAVA, "mail": JavaFormat({"Paid": Paid}, send_to={Paid: "notify"})})


def test_an_ordered_subscriber_of_events_for_java_is_rejected(application):
    app = application({"t": JAVA})
    app.subscriber("s", event_type=Paid)(lambda _: None)
    with pytest.raises(ConfigurationError, match="Java topic t, which can reorder them"), app:
        pass


@pytest.mark.parametrize(
    ("event", "problem"),
    [
        (StockChanged(aggregate_id="a", on_hand=1), "list StockChanged in its events and send_to"),
        (Sparse(aggregate_id="a", raw=b"\x80" * 900_000), "bytes in the format of t"),
    ],
)
def test_an_event_that_cannot_be_sent_to_java_is_not_stored(application, event, problem):
    app = application({"t": JAVA}, largest_payload_bytes=2_000_000)
    with app.engine.begin() as connection, pytest.raises(EventSerializationError, match=problem):
        app.outbox.recorder(connection).record("stock", "a", event)


def test_the_export_claims_no_cloudevent_on_a_java_topic(application):
    document = asyncapi_of(catalogue_of(application({"t": JAVA})))
    assert sorted(document["operations"]) == ["send.formats.sparse", "send.java.paid"]
    assert not {"headers", "payload"} & document["components"]["messages"]["java.paid"].keys()


def test_the_tester_decodes_like_a_consumer(application, outbox_tester):
    def decode(message):
        return StockChanged(aggregate_id="a", event_id="e", on_hand=message.json())

    app, seen = application({"t": decode}), []
    app.subscriber("s", event_type=StockChanged)(seen.append)
    outbox = outbox_tester(app)
    outbox.deliver(*[outbox.decode(ForeignMessage(topic="t", body=b"7")) for _ in range(2)])
    assert [event.on_hand for event in seen] == [7]
    with pytest.raises(EventDeserializationError, match="expected int"):
        outbox.decode(ForeignMessage(topic="t", body=b"7.5"))


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConnectionError(), ConnectionError),
        (gzip.BadGzipFile(), EventDeserializationError),
        (OSError("Invalid data stream"), EventDeserializationError),
    ],
)
def test_a_decoder_is_retried_after_a_network_error_but_not_for_corrupt_data(error, expected):
    def fail(_message):
        raise error

    message = ForeignMessage(topic="t", id="1", body=b"")
    with pytest.raises(expected):
        decode_foreign(message, checked_formats({"t": fail})["t"], SERIALIZER, where="t")
