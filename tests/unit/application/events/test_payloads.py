"""Payloads that are not JSON: their stored form and their wire form."""

import base64
import datetime as dt
import json
from unittest import mock

import attrs
import pytest

from pragmatic_ddd.application.broadcast.broker_messenger import envelope_of, message_of
from pragmatic_ddd.application.events import (
    attributes_and_body,
    attributes_of,
    body_of,
    received_event,
)
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.errors import EventSerializationError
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
