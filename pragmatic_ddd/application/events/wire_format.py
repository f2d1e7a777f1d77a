"""Events on the wire: what every broker carries beside the body, in the names of CloudEvents 1.0.

    body          the event's JSON, byte for byte as it was stored
    attributes    text by name: ``type``, ``id``, ``subject``, ...; see the table of names below

An adapter adds the prefix of its broker's binding to each name and brings the attributes back
without it. An attribute without a value is left out; none is ever empty.

CloudEvents in structured mode: one JSON object, the envelope, holds attributes and data.

An envelope is recognised by its ``specversion`` member, not by the content type. Redis and RocketMQ
have no content type, and the official SDK's v1 Kafka binding sends that of the data instead.
"""

import base64
import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any, Final

import attrs

from pragmatic_ddd.application.arguments import safe_repr
from pragmatic_ddd.application.json_members import members_of, starts_object
from pragmatic_ddd.application.timestamp import TIMESTAMP
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd.ports import message_headers
from pragmatic_ddd.ports.outbox_message import OutboxMessage

# CloudEvents 1.0
SPECVERSION: Final = "specversion"
ID: Final = "id"
SOURCE: Final = "source"
TYPE: Final = "type"
SUBJECT: Final = "subject"
TIME: Final = "time"
DATACONTENTTYPE: Final = "datacontenttype"
DATASCHEMA: Final = "dataschema"

# Extensions. The first two are the documented one for distributed tracing.
TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
AGGREGATETYPE: Final = "aggregatetype"
AGGREGATEVERSION: Final = "aggregateversion"
EVENTINDEX: Final = "eventindex"
EVENTVERSION: Final = "eventversion"
PREVIOUSPLACE: Final = "previousplace"
AGGREGATEEPOCH: Final = "aggregateepoch"
CORRELATIONID: Final = "correlationid"
CAUSATIONID: Final = "causationid"
OPERATIONCODE: Final = "operationcode"
HEADERS: Final = "headers"
SUBSCRIBER: Final = "subscriber"
ONLYTHIS: Final = "onlythis"
CONSUMERGROUP: Final = "consumergroup"

ATTRIBUTES: Final = (
    SPECVERSION,
    ID,
    SOURCE,
    TYPE,
    SUBJECT,
    TIME,
    DATACONTENTTYPE,
    DATASCHEMA,
    TRACEPARENT,
    TRACESTATE,
    AGGREGATETYPE,
    AGGREGATEVERSION,
    EVENTINDEX,
    EVENTVERSION,
    PREVIOUSPLACE,
    AGGREGATEEPOCH,
    CORRELATIONID,
    CAUSATIONID,
    OPERATIONCODE,
    HEADERS,
    SUBSCRIBER,
    ONLYTHIS,
    CONSUMERGROUP,
)

# Not an attribute, and never prefixed: the header that every adapter adds to a dead letter.
DEAD_LETTER_AT: Final = "dead_letter_at"
DEAD_LETTER_SUFFIX: Final = "-dead-letter"  # of a consumer group's dead-letter topic

DEFAULT_SOURCE: Final = "/"

_IS_SOURCE = re.compile(r"[A-Za-z0-9._~:/?#@!$&'()*+,;=%\[\]-]+")


def is_source(_: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    """Check who sends, as a validator of an attrs field: a URI reference, not empty.

    Raises:
        ValueError: It is not.
    """
    if not isinstance(value, str) or not _IS_SOURCE.fullmatch(value):
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: a URI reference, such as /shop or "
            f"https://shop.example/orders"
        )


# The ``field`` of an error after which the event's type is unknown.
ENVELOPE: Final = "envelope"
MAX_ENVELOPE_BYTES: Final = 8 * 1024 * 1024

_CONTENT_TYPE: Final = "application/cloudevents+json"


def in_binary_mode(
    attributes: Mapping[str, str], body: bytes, *, where: str
) -> tuple[Mapping[str, str], bytes]:
    """Return the attributes and data of an envelope, and any other message unchanged.

    Raises:
        EventDeserializationError: The envelope is invalid or exceeds a limit.
    """
    is_declared = attributes.get(DATACONTENTTYPE, "").lower().startswith(_CONTENT_TYPE)
    if not is_declared and (
        attributes.get(TYPE) or not starts_object(body) or b'"specversion"' not in body
    ):
        return attributes, body
    try:
        members = _members(body)
    except ValueError as error:
        reason = f"{where}: {error}"
        raise EventDeserializationError(attributes.get(TYPE, ""), ENVELOPE, reason) from error
    if SPECVERSION not in members:
        return attributes, body
    try:
        return _attributes(members), _data(members)
    except ValueError as error:
        event_type = members.get(TYPE)
        if isinstance(event_type, str):
            raise EventDeserializationError(event_type, "", f"{where}: {error}") from error
        raise EventDeserializationError("", ENVELOPE, f"{where}: {error}") from error


def _members(body: bytes) -> dict[str, object]:
    if len(body) > MAX_ENVELOPE_BYTES:
        raise ValueError(
            f"expected an envelope of at most {MAX_ENVELOPE_BYTES} bytes, got {len(body)}; "
            f"send the event in binary mode"
        )
    return members_of(body)


def _attributes(members: Mapping[str, object]) -> dict[str, str]:
    attributes = {}
    for name in ATTRIBUTES:
        value = members.get(name)
        if isinstance(value, str):
            value.encode()  # raises for an unpaired surrogate, which JSON can escape
            attributes[name] = value
        elif isinstance(value, int | float):
            attributes[name] = json.dumps(value)
        elif value is not None:
            raise ValueError(f"attribute {name!r} must be a scalar, got an object or array")
    return attributes


def _data(members: Mapping[str, object]) -> bytes:
    data, encoded = members.get("data"), members.get("data_base64")
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):  # the sender serialized the data before passing it to the SDK
        return data.encode()
    if data is None and isinstance(encoded, str):
        try:
            return base64.b64decode(encoded, validate=True)
        except ValueError as error:
            raise ValueError(f"expected base64 in 'data_base64': {error}") from error
    found = "neither" if data is None else type(data).__name__
    raise ValueError(f"expected a JSON object in 'data' or 'data_base64', got {found}")


_OCCURRED_AT_KEY: Final = b'"occurred_at"'
_OCCURRED_AT = re.compile(_OCCURRED_AT_KEY + rb'\s*:\s*"(' + TIMESTAMP.encode() + rb')"')
_FURTHEST_OCCURRED_AT_BYTES: Final = 4096
_BRACE: Final = ord("{")


def occurred_at_in(payload: bytes) -> str | None:
    """Return when the event occurred, if its JSON says so before any nested member.

    Reading all of the JSON would take longer than all the rest. With no brace before it but one
    at the very beginning, the key can be that of no nested object.
    """
    start = payload.find(_OCCURRED_AT_KEY, 0, _FURTHEST_OCCURRED_AT_BYTES)
    if start < 0 or payload.find(_BRACE, 1, start) > 0:
        return None
    found = _OCCURRED_AT.match(payload, start)
    return None if found is None else found[1].decode()


def _some_text(_: object, attribute: "attrs.Attribute[Any]", value: object) -> None:
    if value is not None and (not isinstance(value, str) or not value):
        raise ValueError(f"{attribute.name} = {value!r}: text, not empty, or None for everybody")


@attrs.frozen(kw_only=True)
class Addressee:
    """Whom a message is for.

    Attributes:
        subscriber: Code of the one subscriber, and those that depend on it; all, where ``None``.
        only_this: Not for those that depend on it.
        consumer_group: The one group of consumers; all, where ``None``.
    """

    subscriber: str | None = attrs.field(default=None, validator=_some_text)
    only_this: bool = False
    consumer_group: str | None = attrs.field(default=None, validator=_some_text)


EVERYBODY = Addressee()


@attrs.frozen(kw_only=True)
class ReceivedEvent:
    """What a received message says of the event in it.

    Attributes:
        message: The event as it was stored, not yet decoded.
        addressee: Whom it is for.
        topic: Where it came from; empty where the adapter does not say.
    """

    message: OutboxMessage
    addressee: Addressee = EVERYBODY
    topic: str = ""


_VERSION: Final = "1.0"
_JSON: Final = "application/json"
_TRUE: Final = "true"
_FALSE: Final = "false"
_LARGEST_NUMBER: Final = 2**63 - 1
# Longer headers are scanned first: parsing nested values takes many times their size in memory.
_MAX_UNSCANNED_HEADERS_LENGTH: Final = 1024 * 1024
_HAS_ONLY_STRINGS = re.compile(r'\s*+\{(?:"(?:[^"\\]++|\\.)*+"|[\s:,]++)*+\}\s*+')
_IS_JSON = re.compile(r"(?:application|text)/(?:[\w.+-]+\+)?json\s*(?:;.*)?", re.IGNORECASE)
_STRUCTURED: Final = "application/cloudevents"

# Headers that are attributes of their own; the other ones travel together in ``headers``.
_ATTRIBUTE_OF_HEADER: Final = {
    message_headers.OPERATION_CODE: OPERATIONCODE,
    message_headers.CORRELATION_ID: CORRELATIONID,
    message_headers.CAUSATION_ID: CAUSATIONID,
    message_headers.TRACEPARENT: TRACEPARENT,
    message_headers.TRACESTATE: TRACESTATE,
    message_headers.PREVIOUS_PLACE: PREVIOUSPLACE,
    message_headers.AGGREGATE_EPOCH: AGGREGATEEPOCH,
    message_headers.OCCURRED_AT: TIME,
    message_headers.DATA_SCHEMA: DATASCHEMA,
}

_headers_writer = json.JSONEncoder(ensure_ascii=False)  # json.dumps would make one each time


class _UnfitError(ValueError):
    """An attribute does not say what it should."""

    def __init__(self, name: str, rule: str) -> None:
        super().__init__(rule)
        self.name = name


def attributes_of(
    message: OutboxMessage, addressee: Addressee = EVERYBODY, *, source: str = DEFAULT_SOURCE
) -> dict[str, str]:
    """Return the attributes of an event's message, names without a prefix, no value empty.

    Args:
        message: The event as it was stored. Its id, type and aggregate id are not empty.
        addressee: Whom it is for.
        source: Who sends it: a URI reference; ids are unique within it.
    """
    attributes = {
        SPECVERSION: _VERSION,
        ID: message.message_id,
        SOURCE: source,
        TYPE: message.event_type,
        SUBJECT: message.aggregate_id,
        DATACONTENTTYPE: _JSON,
        EVENTINDEX: str(message.event_index),
        EVENTVERSION: str(message.event_version),
    }
    occurred_at = occurred_at_in(message.payload)
    if occurred_at is not None:
        attributes[TIME] = occurred_at
    if message.aggregate_type:
        attributes[AGGREGATETYPE] = message.aggregate_type
    if message.aggregate_version is not None:
        attributes[AGGREGATEVERSION] = str(message.aggregate_version)
    if message.headers:
        _add_headers(attributes, message.headers)
    if addressee is not EVERYBODY:
        _add_addressee(attributes, addressee)
    return attributes


def received_event(
    attributes: Mapping[str, str],
    body: bytes,
    *,
    where: str,
    topic: str = "",
    redriven: bool = False,
) -> ReceivedEvent:
    """Return what a received message says of the event in it; unknown attributes are passed over.

    Args:
        attributes: What came beside the body, names without a prefix. An empty value is none.
        body: The event's JSON, or a CloudEvents envelope in structured mode.
        where: Which message this is, for errors: its id, topic and place.
        topic: Where it came from.
        redriven: Whether the message was a dead letter; implied by a dead-letter topic.

    Raises:
        EventDeserializationError: An attribute is missing or does not say what it should, or the
            body is no event's; names ``where``, the attribute and the rule.
    """
    redriven = redriven or topic.endswith(DEAD_LETTER_SUFFIX)
    attributes, body = in_binary_mode(attributes, body, where=where)
    try:
        _check_format(attributes)
        return ReceivedEvent(
            message=_message(attributes, body, redriven=redriven),
            addressee=_addressee(attributes),
            topic=topic,
        )
    except ValueError as error:
        field = f"attributes[{error.name!r}]" if isinstance(error, _UnfitError) else ""
        event_type = attributes.get(TYPE, "")
        raise EventDeserializationError(event_type, field, f"{where}: {error}") from error


def _add_headers(attributes: dict[str, str], headers: Mapping[str, str]) -> None:
    others: dict[str, str] = {}
    for name, value in headers.items():
        if value and name in _ATTRIBUTE_OF_HEADER:
            attributes[_ATTRIBUTE_OF_HEADER[name]] = value
        else:
            others[name] = value
    if others:
        attributes[HEADERS] = _headers_writer.encode(others)


def _add_addressee(attributes: dict[str, str], addressee: Addressee) -> None:
    if addressee.subscriber is not None:
        attributes[SUBSCRIBER] = addressee.subscriber
    if addressee.only_this:
        attributes[ONLYTHIS] = _TRUE
    if addressee.consumer_group is not None:
        attributes[CONSUMERGROUP] = addressee.consumer_group


def _check_format(attributes: Mapping[str, str]) -> None:
    version = _needed(attributes, SPECVERSION)
    if version != _VERSION:
        raise _UnfitError(SPECVERSION, f"{safe_repr(version)}: {_VERSION} is understood")
    content_type = attributes.get(DATACONTENTTYPE) or _JSON  # the broker's own may have told
    if content_type.lower().startswith(_STRUCTURED):
        raise _UnfitError(
            DATACONTENTTYPE,
            f"expected binary mode or one JSON envelope with a specversion, "
            f"got {safe_repr(content_type)}",
        )
    if not _IS_JSON.fullmatch(content_type):
        raise _UnfitError(DATACONTENTTYPE, f"{safe_repr(content_type)}: {_JSON} is understood")


def _message(attributes: Mapping[str, str], body: bytes, *, redriven: bool) -> OutboxMessage:
    headers = _headers(attributes, body)
    if redriven:  # as a header, it also reaches a delayed subscriber's copy
        headers[message_headers.REDRIVEN] = _TRUE
    return OutboxMessage(
        message_id=_needed(attributes, ID),
        aggregate_type=attributes.get(AGGREGATETYPE, ""),
        aggregate_id=attributes.get(SUBJECT) or _aggregate_id_in(body),
        aggregate_version=_whole_number(attributes, AGGREGATEVERSION, at_least=0),
        event_index=_whole_number(attributes, EVENTINDEX, at_least=0) or 0,
        event_type=_needed(attributes, TYPE),
        event_version=_whole_number(attributes, EVENTVERSION, at_least=1) or 1,
        payload=body,
        headers=headers,
    )


def _aggregate_id_in(body: bytes) -> str:
    """Stand in for ``subject``, which is optional in CloudEvents."""
    with contextlib.suppress(ValueError):
        aggregate_id = members_of(body).get("aggregate_id")
        if aggregate_id and isinstance(aggregate_id, str):
            return aggregate_id
    raise _UnfitError(
        SUBJECT, "missing; set it, or aggregate_id in the body, to the aggregate's id"
    )


def _addressee(attributes: Mapping[str, str]) -> Addressee:
    only_this = attributes.get(ONLYTHIS) or _FALSE
    if only_this not in (_TRUE, _FALSE):
        raise _UnfitError(ONLYTHIS, f"{safe_repr(only_this)}: {_TRUE} or {_FALSE}")
    subscriber = attributes.get(SUBSCRIBER) or None
    group = attributes.get(CONSUMERGROUP) or None
    if subscriber is None and group is None and only_this == _FALSE:
        return EVERYBODY
    return Addressee(subscriber=subscriber, only_this=only_this == _TRUE, consumer_group=group)


def _needed(attributes: Mapping[str, str], name: str) -> str:
    value = attributes.get(name)
    if not value:
        raise _UnfitError(name, "missing")
    return value


def _whole_number(attributes: Mapping[str, str], name: str, *, at_least: int) -> int | None:
    text = attributes.get(name)
    if not text:
        return None
    if text.isascii() and text.isdigit() and len(text) <= len(str(_LARGEST_NUMBER)):
        number = int(text)
        if at_least <= number <= _LARGEST_NUMBER:
            return number
    raise _UnfitError(
        name, f"{safe_repr(text)}: a whole number from {at_least} to {_LARGEST_NUMBER}, in digits"
    )


def _headers(attributes: Mapping[str, str], body: bytes) -> dict[str, str]:
    headers = _other_headers(attributes.get(HEADERS))
    for name, attribute in _ATTRIBUTE_OF_HEADER.items():
        value = attributes.get(attribute)
        if value and not (attribute == TIME and value == occurred_at_in(body)):
            headers[name] = value
    return headers


def _other_headers(text: str | None) -> dict[str, str]:
    if not text:
        return {}
    if len(text) > _MAX_UNSCANNED_HEADERS_LENGTH and not _HAS_ONLY_STRINGS.fullmatch(text):
        raise _UnfitError(
            HEADERS, "expected one JSON object of strings, got other values or invalid JSON"
        )
    try:
        headers: object = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise _UnfitError(HEADERS, f"no JSON: {error}") from error
    if not isinstance(headers, dict):
        raise _UnfitError(HEADERS, "no JSON object")
    for name, value in headers.items():
        if not isinstance(value, str):
            raise _UnfitError(HEADERS, f"the value of {safe_repr(name)} is no text")
        if not (_is_unicode(name) and _is_unicode(value)):
            raise _UnfitError(HEADERS, f"{safe_repr(name)}: half a surrogate is no character")
    return headers


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
