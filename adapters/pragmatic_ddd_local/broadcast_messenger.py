"""An in-memory broadcast messenger."""

from collections.abc import Callable

import attrs

from pragmatic_ddd.application.inputs.arguments import check_non_blank
from pragmatic_ddd.domain.callables import (
    check_synchronous,
    synchronous_result,
)
from pragmatic_ddd.errors import BroadcastSendError
from pragmatic_ddd.ports import AggregateMessageEnvelope, Receipt

Handler = Callable[[AggregateMessageEnvelope], object]


@attrs.frozen
class Broadcast:
    """A sent message and its topic.

    Attributes:
        topic: The destination topic.
        envelope: The message.
    """

    topic: str
    envelope: AggregateMessageEnvelope


@attrs.define(eq=False)
class InMemoryBroadcastMessenger:
    """A messenger for tests that calls in-process handlers before ``send`` returns.

    If a handler fails, the remaining handlers are still called and ``send`` raises
    ``BroadcastSendError``.

    Attributes:
        sent: The confirmed messages, in order.
    """

    sent: list[Broadcast] = attrs.field(factory=list, init=False)
    _handlers: dict[str, list[Handler]] = attrs.field(factory=dict, init=False)

    def subscribe(self, topic: str, handler: Handler) -> None:
        """Call ``handler`` for each message sent to ``topic``, to simulate an external system."""
        check_non_blank("topic", topic)
        if not callable(handler):
            raise TypeError(f"handler = {handler!r}: expected a function")
        check_synchronous("handler", handler)
        self._handlers.setdefault(topic, []).append(handler)

    def send(self, topic: str, envelope: AggregateMessageEnvelope) -> Receipt:
        check_non_blank("topic", topic)
        errors = [
            error
            for handler in self._handlers.get(topic, [])
            if (error := _try_call(handler, envelope)) is not None
        ]
        if errors:
            reason = "; ".join(f"{type(error).__name__}: {error}" for error in errors)
            raise BroadcastSendError(
                envelope.message_type, envelope.message_id, f"handlers failed: {reason}"
            ) from errors[0]
        self.sent.append(Broadcast(topic, envelope))
        return Receipt(f"in-process: {topic}, {len(self.sent)}")


def _try_call(handler: Handler, envelope: AggregateMessageEnvelope) -> Exception | None:
    try:
        synchronous_result("handler", handler(envelope))
    except Exception as error:  # noqa: BLE001  # send() reports it after calling all handlers
        return error
    return None
