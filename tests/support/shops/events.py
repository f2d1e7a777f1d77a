"""The events of the shops on Kafka, RabbitMQ and RocketMQ, and a serializer for them."""

import json
from typing import Any

from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import EventDeserializationError, UnknownEventTypeError


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    note: str = ""


class OrderPaid(DomainEvent, name="shop.order.paid", aliases=("shop.order.settled",)):
    total: int = 0


_EVENTS: dict[str, type[DomainEvent]] = {
    "shop.order.placed": OrderPlaced,
    "shop.order.paid": OrderPaid,
    "shop.order.settled": OrderPaid,
}


class ShopSerializer:
    """Just enough JSON for the two events above."""

    def serialize(self, event: DomainEvent) -> bytes:
        fields: dict[str, Any] = {"aggregate_id": event.aggregate_id, "event_id": event.event_id}
        for name in ("note", "total"):
            if hasattr(event, name):
                fields[name] = getattr(event, name)
        return json.dumps(fields, ensure_ascii=False).encode()

    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        if event_type not in _EVENTS or event_version > 1:
            raise UnknownEventTypeError(event_type, event_version)
        try:
            return _EVENTS[event_type](**json.loads(payload))
        except ValueError as error:
            raise EventDeserializationError(event_type, "", str(error)) from error
