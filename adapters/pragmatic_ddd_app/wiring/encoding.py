"""An event encoding that rejects, before the commit, an event that could not be delivered."""

from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_app.declarations.read_model_effects import reject_in_read_model
from pragmatic_ddd_app.declarations.subscription import unlisted_event_advice


@attrs.frozen(kw_only=True)
class ApplicationEncoding(EventEncoding):
    """Accepts only the application's events, up to the broker's size limit.

    Attributes:
        event_names: The stable names of the application's events.
        has_custom_serializer: Whether the program has given the serializer.
        size_remedy: How to send a larger event.
        check: Raises ``EventSerializationError`` for a message that cannot be sent.
    """

    event_names: frozenset[str]
    has_custom_serializer: bool = False
    size_remedy: str
    check: Callable[[OutboxMessage], None] | None = None

    def encode(self, event: DomainEvent, *, aggregate_type: str) -> OutboxMessage:
        reject_in_read_model("raise or schedule an event")
        if event.event_type not in self.event_names:
            advice = unlisted_event_advice(type(event))
            reason = f"{advice}. If it has a subscriber, pass its router in routers=[...] instead"
            if self.has_custom_serializer:
                reason += ". Your serializer's EventTypeRegistry must list it too"
            raise EventSerializationError(event.event_type, "", reason)
        message = super().encode(event, aggregate_type=aggregate_type)
        if self.check is not None:
            self.check(message)
        return message

    def _size_advice(self) -> str:
        return f"make the event smaller, or {self.size_remedy}"
