"""Payloads that are not JSON: their stored form, their wire form, and who receives them."""

import base64
import datetime as dt
import json
from unittest import mock

import attrs
import pytest

from pragmatic_ddd.application.broadcast.broker_messenger import envelope_of, message_of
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
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from tests.support.raw_bytes import EVERY_BYTE, RawSerializer, Scanned
from tests.support.warning_codes import warning_codes

_BINARY = [EVERY_BYTE, b"", b"\0", b"\xff"]
_TEXT = [b"text", "é".encode(), b'{"$base64":"AA=="}', b'{"occurred_at":"2020-01-01T00:00:00Z"}']
_PROTOBUF = "application/protobuf"
_LATER = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)


def encoded(data, serializer=None, **options):
    event = Scanned(aggregate_id="a", data=data)
    encoding = EventEncoding(serializer=serializer or RawSerializer(), **options)
    return event, encoding.encode(event, aggregate_type="scan")


@pytest.mark.parametrize("data", _BINARY + _TEXT)
def test_the_broker_carries_the_bare_bytes_with_their_type_and_time(data):
    event, message = encoded(data)

    attributes, body = attributes_and_body(message)

    assert body == data
    assert attributes["datacontenttype"] == "application/octet-stream"
    assert attributes["time"] == event.occurred_at.isoformat()
    assert "headers" not in attributes
    assert received_event(attributes, body, where="").message == message


@pytest.mark.parametrize("content_type", [None, "text/plain", "application/json"])
@pytest.mark.parametrize("data", _TEXT)
def test_text_is_stored_unchanged(data, content_type):
    _, message = encoded(data, RawSerializer(content_type))

    assert message.payload == body_of(message) == data


@pytest.mark.parametrize("data", _BINARY + _TEXT)
def test_a_consumer_reads_the_stored_form_that_an_older_relay_sends(data):
    _, message = encoded(data)
    sent = attributes_of(attrs.evolve(message, headers={}))
    sent["headers"] = json.dumps(message.headers)

    assert body_of(received_event(sent, message.payload, where="").message) == data


def test_an_adapter_that_sends_the_payload_labels_it_truly():
    _, message = encoded(EVERY_BYTE)

    attributes = attributes_of(message)

    assert attributes["datacontenttype"] == "application/json"
    assert base64.b64decode(json.loads(message.payload)["$base64"]) == EVERY_BYTE
    assert received_event(attributes, message.payload, where="").message == message


def test_declared_json_gets_its_time_even_in_an_envelope():
    event, message = encoded(b'{"data":{}}', RawSerializer("application/json"))

    assert attributes_of(message)["time"] == event.occurred_at.isoformat()


@pytest.mark.parametrize("content_type", [None, "application/json", mock.Mock(), print])
@pytest.mark.parametrize("data", _BINARY)
def test_binary_output_without_a_fitting_type_names_the_serializer(data, content_type):
    with pytest.raises(EventSerializationError, match="RawSerializer wrote binary data"):
        encoded(data, RawSerializer(content_type))


@pytest.mark.parametrize(
    "content_type",
    ["json", "a/b\r\nx: y", "a/b; x=\0", "a/é", "a/" + "b" * 254, "application/cloudevents+json"],
)
def test_an_unusable_content_type_is_ignored_with_one_warning(content_type, caplog):
    serializer = type("Released", (RawSerializer,), {})(content_type)

    messages = [encoded(b"{}", serializer)[1] for _ in range(2)]

    assert [message.headers for message in messages] == [{}, {}]
    assert warning_codes(caplog) == ["invalid-content-type"]


def test_headers_that_were_copied_from_a_binary_message_do_not_describe_a_text():
    _, binary = encoded(EVERY_BYTE)

    _, message = encoded(b'{"$base64":"AA=="}', RawSerializer(None), headers=lambda: binary.headers)

    assert body_of(message) == b'{"$base64":"AA=="}'


def test_headers_that_were_copied_from_a_binary_message_do_not_change_the_time():
    _, cause = encoded(EVERY_BYTE)
    encoding = EventEncoding(serializer=RawSerializer(), headers=lambda: cause.headers)
    event = Scanned(aggregate_id="a", data=b"\xff", occurred_at=_LATER)

    assert encoding.decode(encoding.encode(event, aggregate_type="scan")).occurred_at == _LATER


@pytest.mark.parametrize("data", [EVERY_BYTE, b"{}"])
def test_a_broadcast_with_the_headers_of_its_cause_is_json(data):
    _, cause = encoded(data)
    original = envelope_of(EventEncoding(serializer=RawSerializer()).decode(cause))

    attributes = attributes_of(message_of(attrs.evolve(original, payload=b'{"total":1}')))

    assert attributes["datacontenttype"] == "application/json"
    assert "headers" not in attributes


def test_a_forwarded_envelope_keeps_its_binary_body():
    _, cause = encoded(EVERY_BYTE)

    original = envelope_of(EventEncoding(serializer=RawSerializer()).decode(cause))

    assert attributes_and_body(message_of(original)) == attributes_and_body(cause)


def test_the_size_limit_applies_to_the_stored_form():
    with pytest.raises(EventSerializationError, match="358 bytes as base64, at most 300"):
        encoded(EVERY_BYTE, largest_payload_bytes=300)


@pytest.mark.parametrize(("content_type", "data"), [(_PROTOBUF, EVERY_BYTE), (None, b"text")])
def test_an_event_is_published_without_the_outbox(content_type, data):
    message = direct_message(Scanned(aggregate_id="a", data=data), RawSerializer(content_type))

    assert attributes_and_body(message)[1] == data


def test_binary_output_needs_a_content_type_without_the_outbox_too():
    with pytest.raises(EventSerializationError, match="needs a content_type"):
        direct_message(Scanned(aggregate_id="a", data=b"\xff"), RawSerializer(None))


class ListingSerializer(RawSerializer):
    def knows(self, event_type):
        return event_type == Scanned.event_type


class Consumer:
    """A topic with a decoder. ``handled`` has the bodies, and ``decoded`` the decoder's input."""

    def __init__(self, content_type):
        self.decoded, self.handled = [], []
        registry = SubscriberRegistry()
        self.consumption = EventConsumption(
            group="desk",
            names={},
            registry=registry,
            dispatcher=Dispatcher(registry, NoMetrics()),
            serializer=ListingSerializer(content_type),
            metrics=NoMetrics(),
            formats=checked_formats({"supplier": self._decode}),
        )

    def receive(self, attributes, body, *, topic="supplier", **overrides):
        foreign = restored(ForeignMessage(body=body, topic=topic, id="7"), attributes)
        message = InboundMessage(
            raw=body,
            key="7",
            lane="queue",
            description="message 7",
            event_type=attributes.get("type", ""),
            read=lambda: received_event(attributes, body, where="message 7", topic=topic),
            as_foreign=lambda: foreign,
        )
        self.consumption.handle_all([attrs.evolve(message, **overrides)], self._handle)

    def receive_without_as_foreign(self, attributes, body, *, topic="supplier"):
        self.receive(attributes, body, topic=topic, as_foreign=None)

    def receive_without_engine(self, attributes, body, *, topic="supplier"):
        self.consumption.handle(
            attributes.get("type", ""),
            lambda: received_event(attributes, body, where="message 7", topic=topic),
            key="7",
            final=False,
            where="message 7",
        )

    def _decode(self, message):
        self.decoded.append(message)
        return Scanned(aggregate_id="a", data=b"decoded")

    def _handle(self, messages):
        for message in messages:
            self.consumption.deliver(message.event_type, message.read, done={}, where="message 7")
            if message.event_type == Scanned.event_type:
                self.handled.append(body_of(message.read().message))


_SUPPLIERS = {"specversion": "1.0", "id": "e-1", "type": "arrived", "datacontenttype": _PROTOBUF}


@pytest.mark.parametrize("own_type", [None, _PROTOBUF])
@pytest.mark.parametrize("is_structured", [False, True])
def test_another_producers_cloud_event_goes_to_the_decoder(own_type, is_structured):
    consumer = Consumer(own_type)
    envelope = _SUPPLIERS | {"data_base64": base64.b64encode(EVERY_BYTE).decode()}

    if is_structured:
        consumer.receive({}, json.dumps(envelope).encode())
    else:
        consumer.receive(_SUPPLIERS, EVERY_BYTE)

    assert consumer.handled == [b"decoded"]
    message = consumer.decoded[0]
    assert (message.id, message.body, message.attributes) == ("e-1", EVERY_BYTE, _SUPPLIERS)


@pytest.mark.parametrize("written_as", [_PROTOBUF, "application/json"])
def test_own_events_bypass_the_decoder(written_as):
    consumer = Consumer(_PROTOBUF)

    consumer.receive(*attributes_and_body(encoded(b"own", RawSerializer(written_as))[1]))

    assert (consumer.handled, consumer.decoded) == ([b"own"], [])


@pytest.mark.parametrize("data", [EVERY_BYTE, b"", b"text"])
def test_the_decoder_gets_the_bare_bytes_of_a_message_in_the_stored_form(data):
    consumer = Consumer(None)
    _, message = encoded(data, RawSerializer(_PROTOBUF))
    sent = attributes_of(attrs.evolve(message, headers={}))

    consumer.receive(sent | {"headers": json.dumps(message.headers)}, message.payload)

    assert consumer.handled == [b"decoded"]
    assert consumer.decoded[0].body == data
    assert consumer.decoded[0].attributes["datacontenttype"] == _PROTOBUF


def test_a_dead_letter_from_before_the_decoder_reaches_it_after_a_redrive():
    consumer = Consumer(None)
    sent = _SUPPLIERS | {"source": "/erp", "subject": "a"}
    letter = dead_letter_of("1", sent, EVERY_BYTE, topic="supplier", details={})

    # RabbitMQ delivers a copy through the group's own exchange.
    consumer.receive(redrive_attributes(letter, "desk")[0], letter.payload, topic="desk")

    assert consumer.handled == [b"decoded"]


_LIMITED_ADAPTERS = [Consumer.receive_without_as_foreign, Consumer.receive_without_engine]
_FOR_DECODER = [{}, _SUPPLIERS | {"subject": "a"}]


@pytest.mark.parametrize("receive", _LIMITED_ADAPTERS)
@pytest.mark.parametrize("topic", ["supplier", ""], ids=["its topic", "an unknown topic"])
@pytest.mark.parametrize("attributes", _FOR_DECODER, ids=["foreign", "CloudEvent"])
def test_a_message_that_the_adapter_cannot_pass_to_a_decoder_is_rejected(
    receive, topic, attributes
):
    with pytest.raises(EventDeserializationError, match="as_foreign"):
        receive(Consumer(None), attributes, b"12 pieces", topic=topic)


@pytest.mark.parametrize("receive", _LIMITED_ADAPTERS)
@pytest.mark.parametrize("attributes", _FOR_DECODER, ids=["foreign", "CloudEvent"])
def test_such_an_adapter_still_ignores_the_messages_of_other_topics(receive, attributes, caplog):
    receive(Consumer(None), attributes, b"12 pieces", topic="shared")

    assert warning_codes(caplog) == ["unknown-event-type" if attributes else "unrecognized-message"]


def test_a_cloud_event_is_rejected_if_as_foreign_omits_its_attributes():
    foreign = ForeignMessage(body=EVERY_BYTE, topic="supplier")

    with pytest.raises(EventDeserializationError, match="as_foreign"):
        Consumer(None).receive(_FOR_DECODER[1], EVERY_BYTE, as_foreign=lambda: foreign)


@pytest.mark.parametrize("as_foreign", [None, lambda: {}["supplier-id"]], ids=["unset", "failing"])
@pytest.mark.parametrize("content_type", [None, _PROTOBUF])
def test_own_events_need_no_as_foreign(as_foreign, content_type):
    consumer = Consumer(content_type)
    _, message = encoded(b"event", RawSerializer(content_type))

    consumer.receive(*attributes_and_body(message), as_foreign=as_foreign)

    assert consumer.handled == [b"event"]
