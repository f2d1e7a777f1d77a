"""Sending envelopes through a broker, and converting between envelopes and messages."""

import datetime as dt
from typing import Any

import attrs
import pytest

from pragmatic_ddd.application.broadcast import (
    BrokerBroadcastMessenger,
    IntegrationEvent,
    envelope_of,
    message_of,
)
from pragmatic_ddd.application.event_origin import with_origin
from pragmatic_ddd.application.events import attributes_of, received_event
from pragmatic_ddd.errors import (
    BroadcastEnvelopeError,
    BroadcastError,
    BroadcastSendError,
    BrokerUnavailableError,
    EventDeserializationError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import (
    AggregateMessageEnvelope,
    IBroadcastMessenger,
    OutboxMessage,
    Receipt,
)
from pragmatic_ddd.testing.broadcast_messenger import an_envelope


@attrs.define
class ListPublisher:
    sent: list[tuple[str, OutboxMessage]] = attrs.field(factory=list)
    error: Exception | None = None

    def publish_to(self, topic: str, message: OutboxMessage) -> Receipt:
        if self.error is not None:
            raise self.error
        self.sent.append((topic, message))
        return Receipt("public/3@41")


def test_an_envelope_is_one_message_on_the_topic_that_was_named() -> None:
    publisher = ListPublisher()
    messenger: IBroadcastMessenger = BrokerBroadcastMessenger(publisher)
    envelope = an_envelope()

    assert messenger.send("public", envelope) == Receipt("public/3@41")
    assert publisher.sent == [("public", message_of(envelope))]


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (BrokerUnavailableError, BroadcastSendError),
        (EventPublishError, BroadcastSendError),
        (EventUnconfirmedError, BroadcastSendError),
        (EventRejectedError, BroadcastEnvelopeError),
    ],
)
def test_publish_errors_are_translated_to_broadcast_errors(
    error: type[EventPublishError], raised: type[BroadcastError]
) -> None:
    envelope = an_envelope()
    cause = error(envelope.message_id, "public", "too large")

    with pytest.raises(BroadcastError) as caught:
        BrokerBroadcastMessenger(ListPublisher(error=cause)).send("public", envelope)

    assert type(caught.value) is raised
    assert caught.value.retryable is cause.retryable
    assert caught.value.__cause__ is cause
    assert str(caught.value) == (
        f"cannot broadcast shop.order-paid {envelope.message_id}: topic 'public': too large"
    )


def test_other_errors_propagate() -> None:
    mistake = ValueError("topic 'a b': without a space")

    with pytest.raises(ValueError, match="without a space"):
        BrokerBroadcastMessenger(ListPublisher(error=mistake)).send("a b", an_envelope())


def test_it_requires_a_topic_publisher() -> None:
    with pytest.raises(TypeError, match="expected an ITopicPublisher; missing publish_to"):
        BrokerBroadcastMessenger(object())  # type: ignore[arg-type]  # invalid on purpose


class TheirOrderPaid(IntegrationEvent, name="shop.order-paid", version=2):
    pass


def over_the_wire(envelope: AggregateMessageEnvelope) -> OutboxMessage:
    message = message_of(envelope)
    return received_event(attributes_of(message), message.payload, where="here").message


def test_the_attributes_of_a_broadcast() -> None:
    envelope = an_envelope()

    assert attributes_of(message_of(envelope), source="/shop") == {
        "specversion": "1.0",
        "id": envelope.message_id,
        "source": "/shop",
        "type": "shop.order-paid",
        "subject": "order-1",
        "time": "2026-01-31T12:30:15.123456+00:00",
        "datacontenttype": "application/json",
        "dataschema": "/schemas/2",
        "aggregatetype": "shop.order",
        "aggregateversion": "1",
        "eventindex": "1",
        "eventversion": "2",
        "operationcode": "pay",
        "headers": '{"tenant": "42"}',
    }
    assert message_of(envelope).payload == envelope.payload


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"aggregate_version": None, "event_index": 0, "headers": {}},
        {"payload": b'{"occurred_at":"1999-01-01T00:00:00Z"}'},
        {"payload": b"[1]"},
        {"occurred_at": dt.datetime(2026, 1, 2, tzinfo=dt.timezone(dt.timedelta(hours=-9.5)))},
        {"occurred_at": dt.datetime(1890, 1, 2, tzinfo=dt.timezone(dt.timedelta(seconds=3208)))},
    ],
)
def test_an_envelope_round_trips(changes: dict[str, Any]) -> None:
    envelope = attrs.evolve(an_envelope(), **changes)

    assert envelope_of(with_origin(TheirOrderPaid(), over_the_wire(envelope))) == envelope


def test_a_time_whose_offset_has_seconds_is_converted_to_utc() -> None:
    zone = dt.timezone(dt.timedelta(minutes=53, seconds=28))
    envelope = attrs.evolve(an_envelope(), occurred_at=dt.datetime(1890, 1, 2, 1, tzinfo=zone))

    assert attributes_of(message_of(envelope))["time"] == "1890-01-02T00:06:32+00:00"


def test_the_time_of_the_envelope_overrides_its_header() -> None:
    envelope = attrs.evolve(an_envelope(), headers={"occurred-at": "yesterday"})

    assert attributes_of(message_of(envelope))["time"] == "2026-01-31T12:30:15.123456+00:00"


def test_an_event_that_did_not_come_from_a_message_has_no_envelope() -> None:
    with pytest.raises(EventDeserializationError, match="did not come from a message"):
        envelope_of(TheirOrderPaid(aggregate_id="order-1"))


def test_a_message_without_an_aggregate_type_has_no_envelope() -> None:
    message = attrs.evolve(over_the_wire(an_envelope()), aggregate_type="")

    with pytest.raises(EventDeserializationError, match="aggregate_type") as caught:
        envelope_of(with_origin(TheirOrderPaid(), message))
    assert caught.value.event_type == "shop.order-paid"
