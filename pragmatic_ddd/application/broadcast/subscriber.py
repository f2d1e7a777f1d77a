"""A subscriber that converts domain events into messages for other systems.

For example::

    events.register_subscriber("broadcast-orders", OrderPaid, BroadcastSubscriber(...))

With an outbox, the message has the same delivery guarantee as the event: it is retried until the
broker acknowledges it. In an application, the broadcasts of one aggregate stay in order only under
one name.
"""

import json
from collections.abc import Callable, Mapping

import attrs
from attrs import validators

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.application.inputs.arguments import implements, is_callable, non_blank, of_type
from pragmatic_ddd.application.message_context import inherited_headers
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.names import is_name
from pragmatic_ddd.errors import BroadcastEnvelopeError
from pragmatic_ddd.ports.broadcast import AggregateMessageEnvelope, IBroadcastMessenger
from pragmatic_ddd.ports.message_headers import OPERATION_CODE


@attrs.frozen(kw_only=True)
class BroadcastSubscriber[EventT: DomainEvent]:
    """Sends one message per event, using the event id as the message id.

    The message inherits the event's position, its correlation and causation ids and its trace
    context. Increase ``message_version`` for an incompatible change. While both versions are in
    use, send them as different message types. The ``event.topic`` settings do not apply.

    ``app.messenger`` works only while the application runs with at least one role. It blocks until
    the broker confirms, so an ``async def`` must call it through ``asyncio.to_thread``. Without an
    ``Application``, use ``BrokerBroadcastMessenger(event_manager)``.

    Attributes:
        messenger: Sends the messages.
        topic: The destination topic.
        message_type: The stable message name, which is part of the contract with consumers.
        message_version: The version of the payload schema, starting at 1.
        aggregate_type: The stable name of the event's aggregate type.
        payload: Returns the content, made of strings, integers, booleans, ``None``, lists and
            mappings. Encode amounts and times as strings in the agreed format.
        headers: Returns extra headers. The event's operation code and the headers that a
            subscriber passes on are added automatically. ``message_headers`` has standard names.
    """

    messenger: IBroadcastMessenger = attrs.field(validator=implements(IBroadcastMessenger))
    topic: str = attrs.field(validator=non_blank())
    message_type: str = attrs.field(validator=is_name)
    message_version: int = attrs.field(default=1, validator=[of_type(int), validators.ge(1)])
    aggregate_type: str = attrs.field(validator=is_name)
    payload: Callable[[EventT], Mapping[str, object]] = attrs.field(validator=is_callable())
    headers: Callable[[EventT], Mapping[str, str]] | None = attrs.field(
        default=None, validator=validators.optional(is_callable())
    )

    def __call__(self, event: EventT) -> None:
        """Send the message.

        Raises:
            BroadcastEnvelopeError: The payload or a header is invalid. Nothing was sent.
            BroadcastSendError: The send was not acknowledged. The event must be redelivered.
        """
        self.messenger.send(self.topic, self.envelope(event))

    def envelope(self, event: EventT) -> AggregateMessageEnvelope:
        """Build the envelope for an event. The same event always produces the same envelope.

        Raises:
            BroadcastEnvelopeError: The payload or a header is invalid.
        """
        return AggregateMessageEnvelope(
            message_id=event.event_id,
            message_type=self.message_type,
            message_version=self.message_version,
            aggregate_type=self.aggregate_type,
            aggregate_id=(origin_of(event) or event).aggregate_id,  # the full composite key
            aggregate_version=event.aggregate_version or None,
            event_index=event.event_index,
            occurred_at=event.occurred_at,
            payload=self._json(event),
            headers=self._headers(event),
        )

    def _json(self, event: EventT) -> bytes:
        content = self.payload(event)
        try:
            if not isinstance(content, Mapping):
                raise TypeError(  # noqa: TRY301  # handled like the errors of json.dumps
                    f"the payload must be a mapping, got {type(content).__name__}"
                )
            text = json.dumps(
                dict(content), allow_nan=False, ensure_ascii=False, separators=(",", ":")
            )
            _check_lossless("payload", content)
            return text.encode()
        except (TypeError, ValueError) as error:
            raise self._error(event, str(error)) from error

    def _headers(self, event: EventT) -> dict[str, str]:
        headers = {} if self.headers is None else self.headers(event)
        if not isinstance(headers, Mapping):
            raise self._error(event, f"the headers must be a mapping, got {type(headers).__name__}")
        for name, value in headers.items():
            if not all(isinstance(text, str) for text in (name, value)):
                raise self._error(
                    event, f"header {short_repr(name)}: name and value must be strings"
                )
        headers = {**inherited_headers(), **headers}
        if event.operation_code is not None:
            return {**headers, OPERATION_CODE: event.operation_code}
        return headers

    def _error(self, event: EventT, reason: str) -> BroadcastEnvelopeError:
        return BroadcastEnvelopeError(self.message_type, event.event_id, reason)


def _check_lossless(path: str, value: object) -> None:
    """Reject floats, which are inexact, and keys that JSON would convert to strings."""
    match value:
        case float():
            raise TypeError(f"{path} is a float; encode it as a string")
        case Mapping():
            for key, item in value.items():
                if not isinstance(key, str):
                    raise TypeError(f"the key {short_repr(key)} in {path} must be a string")
                _check_lossless(f"{path}.{key}", item)
        case list() | tuple():
            for position, item in enumerate(value):
                _check_lossless(f"{path}[{position}]", item)
