"""The base class for events received from other systems.

Declare a local class with the event name from the contract::

    class OrderPaid(IntegrationEvent, name="shop.order-paid", version=1):
        total: Decimal

The sender's class is not needed. Event metadata comes from the message, so the body can omit it.
"""

import attrs

from pragmatic_ddd.domain.events import DomainEvent, is_text_id


def _check_id_or_empty(event: object, attribute: "attrs.Attribute[str]", value: object) -> None:
    if value != "":
        is_text_id(event, attribute, value)


class IntegrationEvent(DomainEvent):
    """An event from another system. Subclass it with the ``name`` defined by the contract.

    Register it and subscribe to it like any other event. Declare only the body fields that you
    need; the rest are ignored.

    ``envelope_of(event)`` returns the raw JSON and the metadata.

    Attributes:
        aggregate_id: The subject of the event, empty by default. Like ``event_id``,
            ``operation_code``, ``aggregate_version`` and ``event_index``, it is taken from the
            message and overrides the body.
        occurred_at: When the event occurred. If neither the message nor the body has a time, this
            is when the event was decoded.
    """

    aggregate_id: str = attrs.field(default="", validator=_check_id_or_empty)
