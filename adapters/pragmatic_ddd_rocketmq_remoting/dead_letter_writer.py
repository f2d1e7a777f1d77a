"""Writes a consumer group's dead letters to the ordinary topic ``<group>-dead-letter``.

RocketMQ's ``%DLQ%<group>`` does not record the error, and a gRPC consumer cannot read it.

The content is adjusted to RocketMQ's default limits, which brokers and proxies must allow, and
``dead_letter_altered`` then lists ``body``, ``properties`` or both. An empty body becomes ``null``.
A body that cannot be decompressed is kept, with ``dead_letter_compressed=true``.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import attrs

from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.ports.consumer import Failure
from pragmatic_ddd_rocketmq_remoting.events import NO_TEXT, PREFIX, SEPARATORS, ReceivedMessage
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

ORIGINAL_TOPIC: Final = "dead_letter_topic"
ORIGINAL_MESSAGE_ID: Final = "dead_letter_message_id"
ORIGINAL_QUEUE: Final = "dead_letter_queue"
ORIGINAL_OFFSET: Final = "dead_letter_offset"
ALTERED: Final = "dead_letter_altered"
COMPRESSED: Final = "dead_letter_compressed"  # the consumer could not decompress the body
MAX_WORD_LENGTH: Final = 255

_MAX_PROPERTIES = 128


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
class DeadLetterWriter[MessageT]:
    """Writes dead letters with the original body, key, tag and event properties.

    Attributes:
        group: The consumer group.
        max_body_bytes: The adapter's limit. A larger body is truncated.
        control: Matches a control character that the adapter cannot send.
        build: Returns the adapter's message, or raises ``RejectedMessageError``.
        send: Sends it, and returns when the broker has confirmed it.
    """

    group: str
    max_body_bytes: int
    control: re.Pattern[str]
    build: Callable[[Letter], MessageT]
    send: Callable[[MessageT], object]

    def write(self, message: ReceivedMessage, failure: Failure) -> None:
        """Write a dead letter, or raise the error of ``send``."""
        self.send(self._valid_letter(message, failure))

    def _valid_letter(self, message: ReceivedMessage, failure: Failure) -> MessageT:
        """Build a valid dead letter from any message: an invalid one would block its queue.

        If the properties do not fit, shorten the error, then drop the largest ones.
        """
        by_size = sorted(_event_properties(message).items(), key=lambda item: len("".join(item)))
        printable = self._printable
        kept = {printable(name): printable(value) for name, value in by_size[:_MAX_PROPERTIES]}
        with suppress(RejectedMessageError):
            return self._letter(message, kept, dead_letter_headers(failure))
        short = dead_letter_headers(failure, short=True)
        while kept:
            with suppress(RejectedMessageError):
                return self._letter(message, kept, short)
            kept.popitem()
        return self._letter(message, kept, short)

    def _letter(
        self, message: ReceivedMessage, properties: Mapping[str, str], headers: Mapping[str, str]
    ) -> MessageT:
        body = message.body[: self.max_body_bytes] or b"null"  # RocketMQ rejects an empty body
        message_id = self._word(message.message_id) or NO_TEXT
        altered = {
            "body": body != message.body,
            "properties": properties != _event_properties(message),
        }
        letter = Letter(
            topic=self.group + DEAD_LETTER_SUFFIX,
            body=body,
            sharding_key=self._printable(message.sharding_key) or message_id,
            key=self._word(next(iter(message.keys), "")) or message_id,
            tag=self._word(message.tag) or NO_TEXT,
            properties={
                **properties,
                ORIGINAL_TOPIC: message.queue.topic,
                ORIGINAL_MESSAGE_ID: message_id,
                ORIGINAL_QUEUE: str(message.queue.number),
                ORIGINAL_OFFSET: str(message.queue_offset),
                **headers,
                **({COMPRESSED: "true"} if message.body_error else {}),
                ALTERED: ",".join(part for part, is_altered in altered.items() if is_altered),
            },
        )
        return self.build(letter)

    def _printable(self, text: str) -> str:
        return re.sub(rf"(?:{self.control.pattern}|[\ud800-\udfff])+", " ", text)

    def _word(self, text: str) -> str:
        return SEPARATORS.sub("_", self._printable(text).strip())[:MAX_WORD_LENGTH]


def _event_properties(message: ReceivedMessage) -> dict[str, str]:
    return {name: value for name, value in message.properties.items() if name.startswith(PREFIX)}
