"""Where messages go that no subscriber could take: a topic of the consumer group's own.

    <consumer group>-dead-letter    body, key, tag and properties of the message, and what happened

The native client offers no dead-letter queue to an orderly consumer, so this is one of ours. A
dead letter is an ordinary message: read it with any consumer, and publish it again from there.
"""

import datetime as dt
import re
import traceback
from collections.abc import Mapping
from contextlib import suppress

import attrs

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd_rocketmq.errors import RefusedMessageError
from pragmatic_ddd_rocketmq.messages import LARGEST_BODY_BYTES, OutgoingMessage, ReceivedMessage
from pragmatic_ddd_rocketmq.producer import NativeProducer

SUFFIX = "-dead-letter"

ORIGINAL_TOPIC = "dead_letter_topic"
ORIGINAL_MESSAGE_ID = "dead_letter_message_id"
ORIGINAL_QUEUE = "dead_letter_queue"
ORIGINAL_OFFSET = "dead_letter_offset"
ATTEMPTS = "dead_letter_attempts"
ERROR = "dead_letter_error"
DIED_AT = "dead_letter_at"
ALTERED = "dead_letter_altered"

_LONGEST_ERROR = 2000
_SHORTEST_ERROR = 200
_LONGEST_WORD = 255
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]+")
_SEPARATORS = re.compile(r"[\s|]+")
_NO_TEXT = "none"


@attrs.frozen(kw_only=True)
class DeadLetters:
    """Keeps what a consumer group has given up.

    Attributes:
        producer: Sends them; each is confirmed before its message is acknowledged.
        group: The consumer group.
    """

    producer: NativeProducer
    group: str

    @property
    def topic(self) -> str:
        """Where they go."""
        return self.group + SUFFIX

    def bury(self, message: ReceivedMessage, failure: Failure) -> None:
        """Send a message to the dead letters; return when the broker has confirmed it.

        Raises:
            NotSentError: It was not sent.
            NotConfirmedError: It may or may not have been sent.
        """
        self.producer.send(self._letter(message, failure))

    def _letter(self, message: ReceivedMessage, failure: Failure) -> OutgoingMessage:
        """Build a valid dead letter from any message: an invalid one would block its queue.

        If the properties do not fit, shorten the error, then drop the largest ones.
        """
        error = _printable("".join(traceback.format_exception_only(failure.error)).strip())
        by_size = sorted(message.properties.items(), key=lambda item: len("".join(item)))
        kept = {_printable(name): _printable(value) for name, value in by_size}
        with suppress(RefusedMessageError):
            return self._letter_with(message, failure, kept, error[:_LONGEST_ERROR])
        while kept:
            with suppress(RefusedMessageError):
                return self._letter_with(message, failure, kept, error[:_SHORTEST_ERROR])
            kept.popitem()
        return self._letter_with(message, failure, kept, error[:_SHORTEST_ERROR])

    def _letter_with(
        self, message: ReceivedMessage, failure: Failure, properties: Mapping[str, str], error: str
    ) -> OutgoingMessage:
        body = message.body[:LARGEST_BODY_BYTES] or b"null"  # RocketMQ rejects an empty body
        message_id = _word(message.message_id) or _NO_TEXT
        altered = {"body": body != message.body, "properties": properties != message.properties}
        return OutgoingMessage(
            topic=self.topic,
            body=body,
            allow_nul=True,
            sharding_key=_printable(message.sharding_key)[:_LONGEST_WORD] or message_id,
            key=_word(next(iter(message.keys.split()), "")) or message_id,
            tag=_word(message.tag) or _NO_TEXT,
            properties={
                **properties,
                ORIGINAL_TOPIC: message.topic,
                ORIGINAL_MESSAGE_ID: message_id,
                ORIGINAL_QUEUE: str(message.queue_id),
                ORIGINAL_OFFSET: str(message.queue_offset),
                ATTEMPTS: str(failure.attempts),
                ERROR: error,
                DIED_AT: dt.datetime.now(dt.UTC).isoformat(),
                ALTERED: ",".join(part for part, is_altered in altered.items() if is_altered),
            },
        )


def _printable(text: str) -> str:
    return _UNPRINTABLE.sub(" ", text)


def _word(text: str) -> str:
    return _SEPARATORS.sub("_", _printable(text).strip())[:_LONGEST_WORD]
