"""Delayed delivery: a copy of the event waits on the topic ``<group>-delay``.

Kafka has no delayed messages. All copies have the same delay, so the first in a partition is due
first, and the rest of that partition waits behind it. Holding the original instead would block
its partition's commits, and a crash would redeliver everything after it.
"""

import datetime as dt
import time

import attrs

from pragmatic_ddd.application.events import ReceivedEvent
from pragmatic_ddd.application.events.wire_format import DEFAULT_SOURCE
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd.ports.subscribers import Subscriber
from pragmatic_ddd_kafka.errors import NotConfirmedError, UnreachableError
from pragmatic_ddd_kafka.messages import ReceivedRecord, outgoing
from pragmatic_ddd_kafka.producer import KafkaProducer
from pragmatic_ddd_kafka.topology import delay_topic


@attrs.frozen(kw_only=True)
class DelayedCopies:
    """Sends delayed copies, and computes when a received one is due."""

    producer: KafkaProducer
    group: str
    delay: dt.timedelta
    source: str = DEFAULT_SOURCE

    @property
    def topic(self) -> str:
        """The delay topic."""
        return delay_topic(self.group)

    def keep(self, received: ReceivedEvent, _: Subscriber) -> None:
        """Send a copy and wait for its confirmation.

        Raises:
            SourceUnavailableError: The cluster is unreachable or did not respond.
            RejectedMessageError: The broker rejected the copy.
            RejectedTopicError: The delay topic is missing or forbidden.
        """
        copy = outgoing(received.message, self.topic, received.addressee, source=self.source)
        try:
            self.producer.send(copy)
        except (UnreachableError, NotConfirmedError) as error:
            reason = f"cannot send a delayed copy to {self.topic}: {error}"
            raise SourceUnavailableError(reason) from error

    def seconds_left(self, record: ReceivedRecord) -> float:
        """Return the remaining delay of a copy, or 0 for any other record.

        Clock skew against the record's timestamp makes a copy early or late by the same amount,
        but it never waits longer than the delay after it is received.
        """
        if record.topic != self.topic or record.timestamp_ms is None:
            return 0.0
        delay = self.delay.total_seconds()
        waited = time.time() - record.timestamp_ms / 1000
        return min(max(0.0, delay - waited), delay)
