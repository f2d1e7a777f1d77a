"""Events as AMQP messages, and back."""

import datetime as dt
from typing import Any

import amqp
import attrs
import pytest

from pragmatic_ddd.application.events import EVERYBODY, Addressee
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_rabbitmq.messages import (
    OutgoingMessage,
    ReceivedMessage,
    checked_exchange,
    event_of,
    outgoing,
    received,
    text_of,
)
from tests.support.shops.rabbitmq import a_stored_event


def came(message: OutgoingMessage, **changes: Any) -> ReceivedMessage:  # noqa: ANN401
    """Return the message as a consumer gets it."""
    theirs = amqp.Message(
        message.body,
        content_type=message.content_type,
        message_id=message.message_id,
        application_headers={**message.headers, **changes.pop("headers", {})},
        **changes,
    )
    theirs.delivery_info = {
        "delivery_tag": 7,
        "exchange": message.exchange,
        "routing_key": message.routing_key,
    }
    return received(theirs, queue="warehouse", session=2)


def test_an_event_survives_a_round_trip() -> None:
    stored = a_stored_event(headers={"tenant": "Zürich", "correlation-id": "c-1"})

    found = event_of(came(outgoing(stored, "shop-events")))

    assert found.message == stored
    assert found.addressee is EVERYBODY
    assert found.topic == "shop-events"


def test_the_amqp_properties_describe_the_event() -> None:
    stored = a_stored_event(
        message_id="event-1", payload=b'{"occurred_at": "2026-11-30T10:00:00.5Z", "total": 5}'
    )

    message = outgoing(stored, "shop-events", source="/shop")

    assert attrs.asdict(message) == {
        "exchange": "shop-events",
        "routing_key": "shop.order.paid",
        "body": stored.payload,
        "message_id": "event-1",
        "type": "shop.order.paid",
        "timestamp": int(dt.datetime(2026, 11, 30, 10, tzinfo=dt.UTC).timestamp()),
        "content_type": "application/json",
        "headers": {
            "cloudEvents_specversion": "1.0",
            "cloudEvents_id": "event-1",
            "cloudEvents_source": "/shop",
            "cloudEvents_type": "shop.order.paid",
            "cloudEvents_subject": "order-1",
            "cloudEvents_time": "2026-11-30T10:00:00.5Z",
            "cloudEvents_aggregatetype": "shop.order",
            "cloudEvents_aggregateversion": "3",
            "cloudEvents_eventindex": "1",
            "cloudEvents_eventversion": "1",
            "ce-specversion": "1.0",
            "ce-id": "event-1",
            "ce-source": "/shop",
            "ce-type": "shop.order.paid",
            "ce-subject": "order-1",
            "ce-time": "2026-11-30T10:00:00.5Z",
            "ce-aggregatetype": "shop.order",
            "ce-aggregateversion": "3",
            "ce-eventindex": "1",
            "ce-eventversion": "1",
        },
    }


@pytest.mark.parametrize("time", ["1969-12-31T23:59:59Z", "2016-12-31T23:59:60Z"])
def test_a_time_that_amqp_cannot_represent_is_omitted(time: str) -> None:
    stored = a_stored_event(payload=f'{{"occurred_at": "{time}"}}'.encode())

    message = outgoing(stored, "shop-events")

    assert message.timestamp is None
    assert message.headers["cloudEvents_time"] == time


def test_a_copy_has_an_addressee_and_its_own_identity() -> None:
    stored = a_stored_event()
    mail = Addressee(subscriber="mail", only_this=True, consumer_group="warehouse")

    everybody, for_mail = outgoing(stored, "e"), outgoing(stored, "e", mail)

    assert event_of(came(for_mail)).addressee == mail
    assert everybody.identity != for_mail.identity
    assert came(everybody).key != came(for_mail).key


def test_both_prefixes_of_the_binding_are_understood() -> None:
    message = outgoing(a_stored_event(), "e")
    colons = {name.replace("_", ":", 1): value for name, value in message.headers.items()}

    found = event_of(came(attrs.evolve(message, headers=colons)))

    assert found.message.aggregate_id == "order-1"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("text", "text"),
        (True, "true"),
        (False, "false"),
        (7, "7"),
        (dt.datetime(2026, 11, 30, 10, 0), "2026-11-30T10:00:00Z"),  # noqa: DTZ001  # as it comes
        (b"\xff", "\N{REPLACEMENT CHARACTER}"),
    ],
)
def test_header_values_of_other_clients_are_converted_to_text(value: object, text: str) -> None:
    assert text_of(value) == text


def test_a_missing_attribute_is_named_with_the_message() -> None:
    message = outgoing(a_stored_event(message_id="event-1"), "e")
    headers = {name: value for name, value in message.headers.items() if "specversion" not in name}

    with pytest.raises(EventDeserializationError, match=r"event-1 from queue warehouse.*missing"):
        event_of(came(attrs.evolve(message, headers=headers)))


def test_only_a_redelivery_has_the_same_key() -> None:
    message = came(outgoing(a_stored_event(), "e"))
    others = [
        attrs.evolve(message, body=b"other"),
        attrs.evolve(message, headers={"dead_letter_at": "2030-01-01T00:00:00+00:00"}),
        *(
            attrs.evolve(message, attributes={**message.attributes, name: "other"})
            for name in ("id", "source", "type", "subject")
        ),
    ]

    assert message.key == attrs.evolve(message, session=3, delivery_tag=1, returns=1).key
    assert message.key not in {other.key for other in others}


def test_a_message_without_attributes_has_a_key_that_survives_redelivery() -> None:
    message = came(outgoing(a_stored_event(), "e"))
    foreign = attrs.evolve(message, attributes={}, headers={})

    assert foreign.event_type == foreign.lane == ""
    assert foreign.key == attrs.evolve(foreign, session=3, delivery_tag=1, returns=1).key
    assert foreign.key != attrs.evolve(foreign, body=b"other").key
    assert foreign.key != attrs.evolve(foreign, attributes={"subject": "other"}).key


def test_the_delivery_count_is_read() -> None:
    message = outgoing(a_stored_event(), "e")

    assert came(message).returns == 0
    assert came(message, headers={"x-delivery-count": 4}).returns == 4
    assert came(message, headers={"x-delivery-count": "many"}).returns == 0


@pytest.mark.parametrize("name", ["", "amq.topic", "a\nb", "x" * 256, "ü" * 128])
def test_an_invalid_exchange_name_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="exchange"):
        checked_exchange(name)


def test_an_unusual_exchange_name_is_accepted() -> None:
    assert checked_exchange("shop.events/eu ü") == "shop.events/eu ü"


def test_a_long_attribute_is_not_sent_twice():
    message = outgoing(a_stored_event(headers={"note": "x" * 1024}), "e")

    assert [name for name in message.headers if "headers" in name] == ["cloudEvents_headers"]
