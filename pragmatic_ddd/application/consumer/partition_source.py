"""One partition of a ``BrokerAdapter``'s topic, as a source of the consumer engine."""

import contextlib
import functools
import math
import threading
import time
import uuid
import zlib
from collections.abc import Awaitable, Sequence
from typing import Final, Protocol

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._plain_text import escape_controls, short_repr, shortened
from pragmatic_ddd.application.consumer.adapter_config import BrokerAdapterConfig
from pragmatic_ddd.application.consumer.adapter_connection import (
    AdapterConnection,
    ConnectionLostError,
    NotConnectedError,
)
from pragmatic_ddd.application.consumer.wire_message import (
    WireMessage,
    attributes_in,
    header_bytes,
    header_value,
    undecodable_header,
)
from pragmatic_ddd.application.events import wire_format as wire
from pragmatic_ddd.application.events.consumption import is_not_an_event
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.formats import restored
from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.errors import EventDeserializationError, SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd.ports.foreign_message import ForeignMessage

_misuse = MisuseLog(__name__)

_WAIT_SECONDS: Final = 0.5
_MIN_POLL_SECONDS: Final = 0.05  # for an adapter whose `receive` does not wait


class IMovesMessages(Protocol):
    """The methods of ``BrokerAdapter`` that a consumer calls."""

    def subscribe(self, topic: str, partition: int, group: str) -> Awaitable[None] | None:
        """See ``BrokerAdapter``."""

    def receive(
        self, topic: str, partition: int, group: str
    ) -> Awaitable[Sequence[WireMessage]] | Sequence[WireMessage]:
        """See ``BrokerAdapter``."""

    def acknowledge(self, message: WireMessage) -> Awaitable[None] | None:
        """See ``BrokerAdapter``."""

    def release(self, message: WireMessage) -> Awaitable[None] | None:
        """See ``BrokerAdapter``."""

    def send(self, topic: str, partition: int, message: WireMessage) -> Awaitable[str] | str:
        """See ``BrokerAdapter``."""


def confirmed_id(result: object) -> str:
    """Return the result of ``send``. A future or a coroutine is not a confirmation.

    Raises:
        SourceUnavailableError: It is not text.
    """
    if not isinstance(result, str):
        raise SourceUnavailableError(
            "send must wait for the broker's confirmation and return the message's id as a str, "
            f"got {safe_repr(result)}"
        )
    return result


@attrs.frozen
class Received:
    """A message, and the number of the connection that delivered it."""

    message: WireMessage
    connection: int


@attrs.define(eq=False)
class Subscription:
    """A group's subscription to one partition, which each connection needs again."""

    adapter: IMovesMessages
    connection: AdapterConnection
    position: tuple[str, int, str]
    _subscribed_on: int | None = attrs.field(default=None, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False, repr=False)

    def ensure(self, number: int) -> None:
        """Subscribe once on the connection with this number. Thread-safe."""
        with self._lock:
            if self._subscribed_on != number:
                self.connection.call(self.adapter.subscribe, *self.position, on=number)
                self._subscribed_on = number


@attrs.define(eq=False, kw_only=True)
class PartitionSource:
    """An ``IMessageSource`` with one lane.

    It receives only when that lane is empty. Otherwise, a broker that redelivers after a timeout
    would fill the lane with copies of a slow message.
    """

    adapter: IMovesMessages
    config: BrokerAdapterConfig
    connection: AdapterConnection
    topic: str
    partition: int
    group: str
    subscription: Subscription
    dead_letters: Subscription
    _lanes: ILanes[Received] = attrs.field(init=False, repr=False)
    _receiving_on: int | None = attrs.field(default=None, init=False)

    @property
    def name(self) -> str:
        """See ``IMessageSource``."""
        return f"consumer of {self.topic}/{self.partition}"

    def open(self, lanes: ILanes[Received]) -> None:
        """Subscribe before the start ends, because some brokers keep nothing for a new group."""
        self._lanes = lanes
        with contextlib.suppress(SourceUnavailableError):  # `receive` repeats and reports it
            self.subscription.ensure(self.connection.current())

    def receive(self) -> None:
        """Add the next messages, once the previous ones are acknowledged."""
        lanes = self._lanes
        number = self.connection.current()
        if self._receiving_on != number:
            lanes.revoke()  # the broker redelivers them, and their handles are no longer valid
            self._receiving_on = number
        self.subscription.ensure(number)
        if not lanes.wait_until(lambda: lanes.is_open and not lanes.size(self.name), _WAIT_SECONDS):
            return
        next_poll = time.monotonic() + _MIN_POLL_SECONDS
        try:
            messages = self.connection.call(self.adapter.receive, *self._position, on=number)
            inbound = self._inbound_of(messages, number)
        except BaseException as error:
            # It may have taken messages, which later ones would overtake on this connection.
            self.connection.drop(number, f"receive failed: {error}")
            raise
        lanes.add(inbound)
        if not inbound:
            lanes.wait_until(lambda: not lanes.is_open, next_poll - time.monotonic())

    def holds(self, message: InboundMessage[Received]) -> bool:
        """Return whether the connection that delivered a message is still in use."""
        return message.raw.connection == self.connection.number

    def acknowledge(self, messages: Sequence[InboundMessage[Received]]) -> None:
        """Acknowledge in order. After a failure, reconnect, so that the broker redelivers."""
        for inbound in messages:
            received = inbound.raw
            try:
                self.connection.call(
                    self.adapter.acknowledge, received.message, on=received.connection
                )
            except SourceUnavailableError as error:
                self.connection.drop(received.connection, str(error))
                raise

    def release(self, messages: Sequence[InboundMessage[Received]]) -> None:
        """Release in order. The broker itself takes back the messages of a failed connection."""
        if self._lanes.is_running(self.name):  # they would overtake the handler's message
            return
        for inbound in messages:
            received = inbound.raw
            with contextlib.suppress(NotConnectedError, ConnectionLostError):
                self.connection.call(self.adapter.release, received.message, on=received.connection)

    def dead_letter(self, message: InboundMessage[Received], failure: Failure) -> None:
        """Send a copy to the first partition of the group's dead-letter topic."""
        original = message.raw.message
        details = {**dead_letter_headers(failure), "dead_letter_topic": self.topic}
        added_headers = {name: header_value(text) for name, text in details.items()}
        letter = WireMessage({**original.headers, **added_headers}, original.body)
        omits_content = is_not_an_event(failure.error) and self._exceeds_limits(original)
        if omits_content:  # the broker may never accept the copy; the error has the message's id
            letter = WireMessage(added_headers, b"")
        topic, partition, _ = self.dead_letters.position
        number = self.connection.current()
        self.dead_letters.ensure(number)  # some brokers discard what no group has subscribed to
        confirmed_id(self.connection.call(self.adapter.send, topic, partition, letter, on=number))
        if omits_content:
            _misuse.always("dead-letter-too-large").warn(
                "%s was dead-lettered without its body and headers, which exceed the adapter's "
                "limits; read it from its topic before it expires there",
                message.description,
            )

    def wake(self) -> None:
        """Do nothing, because the adapter's ``receive`` returns within a second."""

    def close(self) -> None:
        """Do nothing, because the event manager closes the connection."""

    @property
    def _position(self) -> tuple[str, int, str]:
        return self.topic, self.partition, self.group

    def _exceeds_limits(self, message: WireMessage) -> bool:
        body_limit = self.config.largest_body_bytes or math.inf
        header_limit = self.config.largest_header_bytes or math.inf
        return len(message.body) > body_limit or header_bytes(message.headers) > header_limit

    def _inbound_of(
        self, messages: Sequence[WireMessage], number: int
    ) -> list[InboundMessage[Received]]:
        try:
            return [self._inbound(Received(message, number)) for message in messages]
        except Exception as error:
            raise TypeError(
                "receive must return a list of WireMessage with text headers"
            ) from error

    def _inbound(self, received: Received) -> InboundMessage[Received]:
        message = received.message
        attributes = attributes_in(message.headers)
        label = message.id or attributes.get(wire.ID)
        name = escape_controls(shortened(label)) if label else "without an id"
        where = f"message {name} of {self.topic}/{self.partition}"
        event_type = attributes.get(wire.TYPE, "")
        rejection = None
        if (header := undecodable_header(message.headers)) is not None:
            field = f"headers[{short_repr(header)}]"
            reason = f"{where}: expected percent-encoded UTF-8"
            rejection = EventDeserializationError(event_type, field, reason)
        # The engine skips a message whose key it has just handled. The content keeps that safe
        # with an adapter whose ids are not unique. Without an id, equal content proves nothing.
        content = zlib.crc32(message.body, zlib.crc32(ascii(sorted(attributes.items())).encode()))
        return InboundMessage(
            raw=received,
            key=f"{label} {self.name} {content if label else uuid.uuid4()}",
            lane=self.name,
            description=where,
            event_type=event_type,
            rejection=rejection,
            read=functools.partial(
                wire.received_event,
                attributes,
                message.body,
                where=where,
                topic=self.topic,
                redriven=wire.DEAD_LETTER_AT in message.headers,
            ),
            as_foreign=lambda: restored(
                ForeignMessage(
                    body=message.body, topic=self.topic, id=message.id, headers=message.headers
                ),
                attributes,
            ),
        )
