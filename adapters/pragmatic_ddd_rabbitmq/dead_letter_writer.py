"""Writes a consumer group's dead letters to the exchange and queue ``<group>-dead-letter``.

A dead letter has the original body and headers, plus ``dead_letter_*`` headers. Publishing it to
the exchange ``<group>`` redelivers it to this group only.

Invalid UTF-8 in the routing key and headers is replaced, ``CC`` becomes ``dead_letter_cc``, and
``dead_letter_dropped_headers`` counts the headers that did not fit the frame. A message with
unreadable properties keeps only its body and routing key. One that RabbitMQ itself dead-letters at
its delivery limit has ``x-death`` instead of the added headers.
"""

import contextlib
import math
from collections.abc import Callable
from typing import Final

import attrs

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd_rabbitmq.errors import RejectedMessageError
from pragmatic_ddd_rabbitmq.messages import (
    JSON,
    MAX_NAME_BYTES,
    OutgoingMessage,
    ReceivedMessage,
    text_of,
)

ORIGINAL_EXCHANGE: Final = "dead_letter_exchange"
ORIGINAL_ROUTING_KEY: Final = "dead_letter_routing_key"
ORIGINAL_QUEUE: Final = "dead_letter_queue"
DROPPED_HEADERS: Final = "dead_letter_dropped_headers"

# RabbitMQ routes by these two and rejects a message in which they are text.
_RENAMED: Final = {"CC": "dead_letter_cc", "BCC": "dead_letter_bcc"}
_EVENT_PREFIXES: Final = ("cloudEvents", "ce-")
_HEADER_OVERHEAD_BYTES: Final = 6
_HEADER_BUDGETS_BYTES: Final = (math.inf, 120_000)  # the default frame is 128 KiB
_SMALLEST_BUDGET_BYTES: Final = 1500  # the smallest frame is 4 KiB


@attrs.frozen(kw_only=True)
class DeadLetterWriter:
    """Publishes dead letters.

    Attributes:
        exchange: The dead-letter exchange.
        publish: Publishes one message and waits for its confirmation, or raises a ``SendError``.
    """

    exchange: str
    publish: Callable[[OutgoingMessage], object]

    def send(self, message: ReceivedMessage, failure: Failure) -> None:
        """Publish a dead letter and wait for its confirmation, or raise a ``SendError``."""
        for header_bytes in _HEADER_BUDGETS_BYTES:
            with contextlib.suppress(RejectedMessageError):  # the headers must fit into one frame
                self.publish(self._letter(message, failure, header_bytes))
                return
        self.publish(self._letter(message, failure, _SMALLEST_BUDGET_BYTES, short=True))

    def _letter(
        self,
        message: ReceivedMessage,
        failure: Failure,
        header_bytes: float,
        *,
        short: bool = False,
    ) -> OutgoingMessage:
        return OutgoingMessage(
            exchange=self.exchange,
            routing_key=message.routing_key,
            body=message.body,
            message_id=short_string(message.message_id or message.derived_id),
            type=short_string(message.event_type),
            content_type=short_string(message.content_type or JSON),
            headers={
                **_copied_headers(message, header_bytes),
                ORIGINAL_EXCHANGE: message.exchange,
                ORIGINAL_ROUTING_KEY: message.routing_key,
                ORIGINAL_QUEUE: message.queue,
                **dead_letter_headers(failure, short=short),
            },
        )


def _copied_headers(message: ReceivedMessage, budget_bytes: float) -> dict[str, str]:
    """Return as text the headers that fit the budget; CloudEvents attributes have priority."""
    headers: dict[str, str] = {}
    for name in sorted(message.headers, key=lambda name: not name.startswith(_EVENT_PREFIXES)):
        new_name = _RENAMED.get(name) or short_string(name)
        value = text_of(message.headers[name]).encode(errors="replace")
        size = len(new_name.encode()) + len(value) + _HEADER_OVERHEAD_BYTES
        if size <= budget_bytes:
            budget_bytes -= size
            headers[new_name] = value.decode()
    if dropped := len(message.headers) - len(headers):
        headers[DROPPED_HEADERS] = str(dropped)
    return headers


def short_string(text: str) -> str:
    """Return the text as a valid AMQP short string."""
    return text.encode(errors="replace")[:MAX_NAME_BYTES].decode(errors="ignore")
