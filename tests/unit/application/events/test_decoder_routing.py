"""Which received messages are read as events, go to a decoder, or become dead letters."""

import base64
import json
import logging

import attrs
import pytest

from pragmatic_ddd.application.events import (
    Dispatcher,
    EventConsumption,
    SubscriberRegistry,
    attributes_and_body,
    attributes_of,
    body_of,
    received_event,
)
from pragmatic_ddd.application.events.dead_letters import dead_letter_of, redrive_attributes
from pragmatic_ddd.application.events.formats import checked_formats, restored
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from tests.support.raw_bytes import EVERY_BYTE, RawSerializer, Scanned

_PROTOBUF = "application/protobuf"
_SUPPLIERS = {"specversion": "1.0", "id": "e-1", "type": "arrived"}
_REGISTERED = _SUPPLIERS | {"type": Scanned.event_type, "subject": "a"}
_WHERE = "message 7"


class ListingSerializer(RawSerializer):
    def knows(self, event_type):
        return event_type == Scanned.event_type


class Intake:
    """Keeps the bodies of the events that the group subscribes to."""

    def __init__(self):
        self.names = {Scanned.event_type}
        self.bodies = []

    def store(self, events):
        messages = [event.message for event in events if event.message.event_type in self.names]
        self.bodies += map(body_of, messages)
        return self.names

    def is_subscribed(self, event_type):
        return event_type in self.names


class Consumer:
    """The topic ``supplier`` has a decoder, whose input is in ``decoded``."""

    def __init__(self, content_type=None, **changes):
        self.decoded = []
        self.result = Scanned(aggregate_id="a", data=b"decoded")
        self.intake = Intake()
        registry = SubscriberRegistry()
        consumption = EventConsumption(
            group="desk",
            names={Scanned.event_type: Scanned.event_type},
            registry=registry,
            dispatcher=Dispatcher(registry, NoMetrics()),
            serializer=ListingSerializer(content_type),
            metrics=NoMetrics(),
            intake=self.intake,
            formats=checked_formats({"supplier": self._decode}),
        )
        self.consumption = attrs.evolve(consumption, **changes)

    def receive(self, attributes, body, *, topic="supplier", headers=None, **overrides):
        foreign = ForeignMessage(body=body, topic=topic, id="7", headers=headers or {})
        message = InboundMessage(
            raw=body,
            key="7",
            lane="queue",
            description=_WHERE,
            event_type=attributes.get("type", ""),
            read=lambda: received_event(attributes, body, where=_WHERE, topic=topic),
            as_foreign=lambda: restored(foreign, attributes),
        )
        self.consumption.handle_all([attrs.evolve(message, **overrides)], self._deliver)

    def receive_without_as_foreign(self, attributes, body):
        self.receive(attributes, body, as_foreign=None)

    def receive_without_engine(self, attributes, body):
        self.consumption.handle(
            attributes.get("type", ""),
            lambda: received_event(attributes, body, where=_WHERE),
            key="7",
            final=False,
            where=_WHERE,
        )

    def _decode(self, message):
        self.decoded.append(message)
        return self.result

    def _deliver(self, messages):
        for message in messages:
            self.consumption.deliver(message.event_type, message.read, done={}, where=_WHERE)


def _envelope(attributes, **members):
    return json.dumps(attributes | members).encode()


def _own_event(data, content_type):
    encoding = EventEncoding(serializer=RawSerializer(content_type))
    return encoding.encode(Scanned(aggregate_id="a", data=data), aggregate_type="scan")


@pytest.mark.parametrize("own_type", [None, _PROTOBUF])
@pytest.mark.parametrize("content_type", [None, "application/json", _PROTOBUF])
@pytest.mark.parametrize("is_structured", [False, True])
def test_an_unregistered_type_goes_to_the_decoder(own_type, content_type, is_structured):
    consumer = Consumer(own_type)
    attributes = _SUPPLIERS | ({"datacontenttype": content_type} if content_type else {})
    encoded = base64.b64encode(EVERY_BYTE).decode()

    if is_structured:
        consumer.receive({}, _envelope(attributes, data_base64=encoded))
    else:
        consumer.receive(attributes, EVERY_BYTE)

    assert consumer.intake.bodies == [b"decoded"]
    message = consumer.decoded[0]
    assert (message.id, message.body, message.attributes) == ("e-1", EVERY_BYTE, attributes)


@pytest.mark.parametrize(
    ("members", "body"),
    [({}, b""), ({"data": None}, b""), ({"data": 12}, b"12"), ({"data": [1]}, b"[1]")],
)
def test_the_decoder_gets_an_envelope_whose_data_is_not_an_object(members, body):
    consumer = Consumer()

    consumer.receive({}, _envelope(_SUPPLIERS, **members))

    assert (consumer.decoded[0].body, consumer.decoded[0].attributes) == (body, _SUPPLIERS)


@pytest.mark.parametrize("written_as", [_PROTOBUF, "application/json", "application/msgpack"])
@pytest.mark.parametrize("serializer", [ListingSerializer, RawSerializer])
def test_own_events_bypass_the_decoder(written_as, serializer):
    consumer = Consumer(serializer=serializer(_PROTOBUF))

    consumer.receive(*attributes_and_body(_own_event(b"own", written_as)))

    assert (consumer.intake.bodies, consumer.decoded) == ([b"own"], [])


def test_only_subscribed_types_are_registered_if_the_serializer_cannot_list_types():
    consumer = Consumer(serializer=RawSerializer(None))

    consumer.receive(_SUPPLIERS, b"{}")

    assert consumer.intake.bodies == [b"decoded"]


@pytest.mark.parametrize("data", [EVERY_BYTE, b"", b"text"])
@pytest.mark.parametrize("is_stored_form", [False, True])
def test_the_decoder_gets_a_registered_type_that_the_serializer_cannot_read(data, is_stored_form):
    consumer = Consumer()
    message = _own_event(data, _PROTOBUF)
    attributes = attributes_of(attrs.evolve(message, headers={}))

    if is_stored_form:
        consumer.receive(attributes | {"headers": json.dumps(message.headers)}, message.payload)
    else:
        consumer.receive(*attributes_and_body(message))

    assert consumer.intake.bodies == [b"decoded"]
    assert consumer.decoded[0].body == data
    assert consumer.decoded[0].attributes["datacontenttype"] == _PROTOBUF


@pytest.mark.parametrize(
    ("topic", "attributes"),
    [
        ("supplier", {}),
        ("supplier", _SUPPLIERS),
        ("supplier", _REGISTERED | {"datacontenttype": _PROTOBUF}),
        ("shared", _SUPPLIERS),
    ],
)
def test_a_message_that_the_service_does_not_need_logs_no_warning(topic, attributes, caplog):
    consumer = Consumer()
    consumer.result = None

    with caplog.at_level(logging.INFO):
        consumer.receive(attributes, b"{}", topic=topic)
        consumer.receive(attributes, b"{}", topic=topic)

    assert consumer.intake.bodies == []
    assert [record.levelname for record in caplog.records] == ["INFO"]


def test_an_event_that_the_decoder_declines_is_stored_for_another_process_of_the_group():
    consumer = Consumer()
    consumer.result = None
    consumer.intake.names.add("arrived")

    consumer.receive(_SUPPLIERS | {"subject": "a"}, b'{"pieces": 12}')

    assert consumer.intake.bodies == [b'{"pieces": 12}']


_VALID = _envelope(_REGISTERED, data={})
_NOT_EVENTS = {
    "text": b"12 pieces",
    "JSON": b'{"pieces": 12}',
    "a batch": b"[" + _VALID + b"]",
    "single quotes": _VALID.replace(b'"', b"'"),
    "a byte order mark": b"\xef\xbb\xbf" + _VALID,
    "UTF-16": _VALID.decode().encode("utf-16"),
    "no type": b'{"specversion": "1.0", "id": "e-1", "data": {}}',
}


@pytest.mark.parametrize("body", _NOT_EVENTS.values(), ids=_NOT_EVENTS)
@pytest.mark.parametrize(
    "receive",
    [Consumer.receive, Consumer.receive_without_as_foreign, Consumer.receive_without_engine],
)
@pytest.mark.parametrize("changes", [{}, {"intake": None}], ids=["durable", "by hand"])
def test_without_a_decoder_a_message_that_is_not_an_event_is_rejected(body, receive, changes):
    with pytest.raises(EventDeserializationError, match="give the topic a decoder"):
        receive(Consumer(formats={}, **changes), {}, body)


@pytest.mark.parametrize("topic", ["supplier", "shared"])
@pytest.mark.parametrize(
    ("attributes", "body"),
    [({}, _VALID[:-1]), ({"datacontenttype": "application/cloudevents+json"}, b"\xef" + _VALID)],
    ids=["cut off", "declared"],
)
def test_an_invalid_envelope_is_rejected_on_every_topic(topic, attributes, body):
    consumer = Consumer()

    with pytest.raises(EventDeserializationError, match="expected a JSON object"):
        consumer.receive(attributes, body, topic=topic)

    assert consumer.decoded == []


def test_a_tombstone_is_ignored_unless_its_topic_has_a_decoder():
    consumer = Consumer()

    consumer.receive({}, b"", topic="shared")
    assert consumer.decoded == []
    consumer.receive({}, b"")
    assert consumer.intake.bodies == [b"decoded"]


def test_a_message_whose_content_is_in_its_headers_is_not_a_tombstone():
    with pytest.raises(EventDeserializationError, match="give the topic a decoder"):
        Consumer().receive({}, b"", topic="shared", headers={"pieces": "12"})


def test_a_reader_of_a_dead_letter_topic_gets_only_its_events():
    consumer = Consumer(formats={})

    consumer.receive({}, b"12 pieces", topic="shop-dead-letter")
    consumer.receive(_REGISTERED, b"{}", topic="shop-dead-letter")

    assert consumer.intake.bodies == [b"{}"]


@pytest.mark.parametrize("topic", ["supplier", "shared"])
@pytest.mark.parametrize("body", [b"12 pieces", _VALID], ids=["foreign", "envelope"])
def test_a_message_that_another_group_redrives_is_ignored(topic, body):
    consumer = Consumer()

    consumer.receive({"id": "7", "source": topic, "consumergroup": "shop"}, body, topic=topic)

    assert (consumer.intake.bodies, consumer.decoded) == ([], [])


def test_a_dead_letter_from_before_the_decoder_reaches_it_after_a_redrive():
    consumer = Consumer()
    sent = _SUPPLIERS | {"source": "/erp", "subject": "a"}
    letter = dead_letter_of("1", sent, b"{}", topic="supplier", details={})

    consumer.receive(redrive_attributes(letter, "desk")[0], letter.payload)

    assert consumer.intake.bodies == [b"decoded"]


@pytest.mark.parametrize(
    "receive", [Consumer.receive_without_as_foreign, Consumer.receive_without_engine]
)
@pytest.mark.parametrize("attributes", [{}, _SUPPLIERS], ids=["foreign", "CloudEvent"])
def test_an_adapter_that_cannot_reach_a_decoder_delivers_only_registered_types(receive, attributes):
    consumer = Consumer()

    receive(consumer, _REGISTERED, b"{}")
    with pytest.raises(EventDeserializationError, match="as_foreign"):
        receive(consumer, attributes, b"12 pieces")

    assert consumer.intake.bodies == [b"{}"]


def test_a_batch_of_renamed_events_reads_the_subscriptions_once():
    consumer = Consumer()
    asked = []
    consumer.intake.is_subscribed = asked.append
    event = received_event(_REGISTERED | {"type": "renamed"}, b"{}", where=_WHERE)
    message = attrs.evolve(event.message, headers={"pragmatic-ddd-aliases": Scanned.event_type})
    renamed = attrs.evolve(event, message=message)

    consumer.consumption.store([("renamed", lambda: renamed, _WHERE)] * 3)

    assert consumer.intake.bodies == [b"{}"] * 3
    assert asked == ["renamed"]
