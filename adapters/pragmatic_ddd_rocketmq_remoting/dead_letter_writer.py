"""Writes a consumer group's dead letters to the ordinary topic ``<group>-dead-letter``.

RocketMQ's ``%DLQ%<group>`` does not record the error, the native client's orderly consumer cannot
write to it, and a gRPC consumer cannot read it.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, Generic, TypeVar

import attrs

from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.ports.consumer import Failure
from pragmatic_ddd_rocketmq_remoting.events import PREFIX, SEPARATORS, ReceivedMessage
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

MessageT = TypeVar("MessageT")

ORIGINAL_TOPIC: Final = "dead_letter_topic"
ORIGINAL_MESSAGE_ID: Final = "dead_letter_message_id"
ORIGINAL_QUEUE: Final = "dead_letter_queue"
ORIGINAL_OFFSET: Final = "dead_letter_offset"
ALTERED: Final = "dead_letter_altered"
MAX_WORD_LENGTH: Final = 255

_MAX_PROPERTIES = 128
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]+")
_NO_TEXT = "none"


@attrs.frozen(kw_only=True)
class Letter:
    """The parts of a dead letter's message."""

    topic: str
    body: bytes = attrs.field(repr=False)
    sharding_key: str
    key: str
    tag: str
    properties: Mapping[str, str]


@attrs.frozen(kw_only=True)
class DeadLetterWriter(Generic[MessageT]):
    """Writes dead letters with the original body, key, tag and event properties.

    Attributes:
        group: The consumer group.
        max_body_bytes: The adapter's limit. A larger body is truncated.
        build: Returns the adapter's message, or raises ``RejectedMessageError``.
        send: Sends it, and returns when the broker has confirmed it.
    """

    group: str
    max_body_bytes: int
    build: Callable[[Letter], MessageT]
    send: Callable[[MessageT], object]

    def write(self, message: ReceivedMessage, failure: Failure) -> None:
        """Write a dead letter, or raise the error of ``send``."""
        self.send(self._valid_letter(message, failure))

    def _valid_letter(self, message: ReceivedMessage, failure: Failure) -> MessageT:
        """Build a valid dead letter from any message: an invalid one would block its queue.

        If necessary, shorten the error, replace control characters, and drop the largest
        properties, in that order. Only a letter with its original properties can be redriven.
        """
        original = _event_properties(message)
        by_size = sorted(original.items(), key=lambda item: len("".join(item)))
        kept = {_printable(name): _printable(value) for name, value in by_size[:_MAX_PROPERTIES]}
        full, short = dead_letter_headers(failure), dead_letter_headers(failure, short=True)
        for properties, headers in ((original, full), (original, short), (kept, full)):
            with suppress(RejectedMessageError):
                return self._letter(message, properties, headers)
        while kept:
            with suppress(RejectedMessageError):
                return self._letter(message, kept, short)
            kept.popitem()
        return self._letter(message, kept, short)

    def _letter(
        self, message: ReceivedMessage, properties: Mapping[str, str], headers: Mapping[str, str]
    ) -> MessageT:
        body = message.body[: self.max_body_bytes] or b"null"  # RocketMQ rejects an empty body
        message_id = _word(message.message_id) or _NO_TEXT
        altered = {
            "body": body != message.body,
            "properties": properties != _event_properties(message),
        }
        letter = Letter(
            topic=self.group + DEAD_LETTER_SUFFIX,
            body=body,
            sharding_key=_printable(message.sharding_key) or message_id,
            key=_word(next(iter(message.keys), "")) or message_id,
            tag=_word(message.tag) or _NO_TEXT,
            properties={
                **properties,
                ORIGINAL_TOPIC: message.queue.topic,
                ORIGINAL_MESSAGE_ID: message_id,
                ORIGINAL_QUEUE: str(message.queue.number),
                ORIGINAL_OFFSET: str(message.queue_offset),
                **headers,
                ALTERED: ",".join(part for part, is_altered in altered.items() if is_altered),
            },
        )
        return self.build(letter)


def _event_properties(message: ReceivedMessage) -> dict[str, str]:
    return {name: value for name, value in message.properties.items() if name.startswith(PREFIX)}


def _printable(text: str) -> str:
    return _UNPRINTABLE.sub(" ", text)


def _word(text: str) -> str:
    return SEPARATORS.sub("_", _printable(text).strip())[:MAX_WORD_LENGTH]
