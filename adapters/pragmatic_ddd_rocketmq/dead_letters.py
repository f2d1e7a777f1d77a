"""Writes a consumer group's dead letters to the topic ``<group>-dead-letter``.

The native client has no dead-letter queue for orderly consumers, so this is an ordinary topic.
"""

import re
from collections.abc import Mapping
from contextlib import suppress

import attrs

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.ports.consumer import InboundMessage
from pragmatic_ddd_rocketmq.errors import RejectedMessageError
from pragmatic_ddd_rocketmq.messages import MAX_BODY_BYTES, OutgoingMessage, ReceivedMessage
from pragmatic_ddd_rocketmq.producer import NativeProducer
from pragmatic_ddd_rocketmq.sender import BuiltinSender
from pragmatic_ddd_rocketmq_remoting.dead_letter_queue import (
    ALTERED,
    ORIGINAL_MESSAGE_ID,
    ORIGINAL_OFFSET,
    ORIGINAL_QUEUE,
    ORIGINAL_TOPIC,
)

SUFFIX = "-dead-letter"

_MAX_WORD_LENGTH = 255
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]+")
_SEPARATORS = re.compile(r"[\s|]+")
_NO_TEXT = "none"


@attrs.frozen(kw_only=True)
class DeadLetters:
    """Sends dead letters with the original body, key, tag and properties."""

    producer: NativeProducer | BuiltinSender
    group: str

    @property
    def topic(self) -> str:
        """The dead-letter topic."""
        return self.group + SUFFIX

    def send(self, message: InboundMessage[ReceivedMessage], failure: Failure) -> None:
        """Send a dead letter and wait for its confirmation, or raise a ``SendError``."""
        self.producer.send(self._letter(message.raw, failure))

    def _letter(self, message: ReceivedMessage, failure: Failure) -> OutgoingMessage:
        """Build a valid dead letter from any message: an invalid one would block its queue.

        If the properties do not fit, shorten the error, then drop the largest ones.
        """
        by_size = sorted(message.properties.items(), key=lambda item: len("".join(item)))
        kept = {_printable(name): _printable(value) for name, value in by_size}
        with suppress(RejectedMessageError):
            return self._letter_with(message, kept, dead_letter_headers(failure))
        short = dead_letter_headers(failure, short=True)
        while kept:
            with suppress(RejectedMessageError):
                return self._letter_with(message, kept, short)
            kept.popitem()
        return self._letter_with(message, kept, short)

    def _letter_with(
        self, message: ReceivedMessage, properties: Mapping[str, str], headers: Mapping[str, str]
    ) -> OutgoingMessage:
        body = message.body[:MAX_BODY_BYTES] or b"null"  # RocketMQ rejects an empty body
        message_id = _word(message.message_id) or _NO_TEXT
        altered = {"body": body != message.body, "properties": properties != message.properties}
        return OutgoingMessage(
            topic=self.topic,
            body=body,
            allow_nul=True,
            sharding_key=_printable(message.sharding_key)[:_MAX_WORD_LENGTH] or message_id,
            key=_word(next(iter(message.keys.split()), "")) or message_id,
            tag=_word(message.tag) or _NO_TEXT,
            properties={
                **properties,
                ORIGINAL_TOPIC: message.topic,
                ORIGINAL_MESSAGE_ID: message_id,
                ORIGINAL_QUEUE: str(message.queue_id),
                ORIGINAL_OFFSET: str(message.queue_offset),
                **headers,
                ALTERED: ",".join(part for part, is_altered in altered.items() if is_altered),
            },
        )


def _printable(text: str) -> str:
    return _UNPRINTABLE.sub(" ", text)


def _word(text: str) -> str:
    return _SEPARATORS.sub("_", _printable(text).strip())[:_MAX_WORD_LENGTH]
