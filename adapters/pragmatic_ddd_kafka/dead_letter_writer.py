"""Writes a consumer group's dead letters to the topic ``<group>-dead-letter``.

A dead letter has the original key, value and headers, plus ``dead_letter_*`` headers.

If it is too large, the writer shortens the error, then tries gzip, then omits the added headers.
The key and the value are never truncated. If any header name is not UTF-8, all original headers are
lost.

A record that cannot be copied stays only in its own topic, if it is too large to be received or is
not an event. Its dead letter has just the added headers, which locate it.
"""

import datetime as dt
from contextlib import suppress
from typing import Final

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.consumption import is_final, is_not_an_event
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.wire_format import MAX_RECEIVED_BYTES
from pragmatic_ddd_kafka.errors import NotConfirmedError, RejectedMessageError
from pragmatic_ddd_kafka.messages import OutgoingRecord, ReceivedRecord, RecordLocation
from pragmatic_ddd_kafka.producer import KafkaProducer
from pragmatic_ddd_kafka.topology import dead_letter_topic

_misuse = MisuseLog(__name__)

ORIGINAL_TOPIC: Final = "dead_letter_topic"
ORIGINAL_PARTITION: Final = "dead_letter_partition"
ORIGINAL_OFFSET: Final = "dead_letter_offset"

_COMPRESSION: Final = ("compression.type", "compression.codec")  # aliases


@attrs.frozen(kw_only=True)
class DeadLetterWriter:
    """Sends dead letters."""

    producer: KafkaProducer
    group: str

    def send(self, record: ReceivedRecord, failure: Failure) -> None:
        """Send a dead letter and wait for its confirmation, or raise a ``SendError``."""
        if len(record.value or b"") > MAX_RECEIVED_BYTES and is_final(failure.error):
            self._send_oversized(record, failure)
            return
        try:
            self._send_copy(record, failure)
        except RejectedMessageError:
            if not is_not_an_event(failure.error):
                raise
            self._send_location(record, failure)

    def _send_copy(self, record: ReceivedRecord, failure: Failure) -> None:
        with suppress(RejectedMessageError):
            self.producer.send(self._letter(record, failure))
            return
        short = self._letter(record, failure, short=True)
        for send in (self.producer.send, self._send_compressed):
            with suppress(RejectedMessageError):
                send(short)
                return
        self.producer.send(attrs.evolve(short, headers=record.headers))
        _misuse.always("dead-letter-too-large").warn(
            "record %s was dead-lettered without the dead_letter_* headers, which did not fit; "
            "raise max.message.bytes of topic %s",
            record.where,
            short.topic,
        )

    def _send_oversized(self, record: ReceivedRecord, failure: Failure) -> None:
        for send in (self.producer.send, self._send_compressed):
            with suppress(RejectedMessageError, NotConfirmedError):  # it may always time out
                send(self._letter(record, failure))
                return
        self._send_location(record, failure)

    def _send_location(self, record: ReceivedRecord, failure: Failure) -> None:
        # Without the event's attributes and the details of a foreign message, so that a redrive
        # cannot deliver it without its value.
        without_details = Failure(error=failure.error, attempts=failure.attempts)
        letter = self._letter(attrs.evolve(record, value=b"", headers=[]), without_details)
        self.producer.send(letter)
        _misuse.always("dead-letter-too-large").warn(
            "record %s was dead-lettered without its value, which could not be copied; read it "
            "from its topic before it expires there, and raise max.message.bytes of topic %s",
            record.where,
            letter.topic,
        )

    def _send_compressed(self, letter: OutgoingRecord) -> RecordLocation:
        """Kafka limits the compressed size, so a record can far exceed its topic's limit."""
        properties = self.producer.properties | dict.fromkeys(_COMPRESSION, "gzip")
        producer = attrs.evolve(self.producer, properties=properties)
        producer.start()
        try:
            return producer.send(letter)
        finally:
            producer.close(within=dt.timedelta())

    def _letter(
        self, record: ReceivedRecord, failure: Failure, *, short: bool = False
    ) -> OutgoingRecord:
        details = {
            ORIGINAL_TOPIC: record.topic,
            ORIGINAL_PARTITION: str(record.partition),
            ORIGINAL_OFFSET: str(record.offset),
            **dead_letter_headers(failure, short=short),
        }
        # A redriven record keeps only its latest dead-letter headers.
        headers = [header for header in record.headers if header[0] not in details]
        return OutgoingRecord(
            topic=dead_letter_topic(self.group),
            key=record.key,
            value=record.value,
            headers=[*headers, *((name, text.encode()) for name, text in details.items())],
        )
