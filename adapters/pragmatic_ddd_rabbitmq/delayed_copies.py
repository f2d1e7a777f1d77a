"""Delayed delivery: a copy of the event waits in a queue with a TTL.

When the TTL expires, the copy is routed to the group's exchange, behind any events published in the
meantime. It is addressed to one subscriber. All messages in a delay queue have the same TTL, so
none waits behind a longer delay.
"""

from collections.abc import Callable

import attrs

from pragmatic_ddd.application.events import ReceivedEvent
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd.ports.subscribers import Subscriber
from pragmatic_ddd_rabbitmq.errors import NotConfirmedError, NotConnectedError, UndeliverableError
from pragmatic_ddd_rabbitmq.messages import OutgoingMessage, outgoing


@attrs.frozen(kw_only=True)
class DelayedCopies:
    """Sends delayed copies.

    Attributes:
        exchange: The exchange of the delay queue.
        publish: Publishes one message and waits for its confirmation, or raises a ``SendError``.
        source: The CloudEvents ``source``.
    """

    exchange: str
    publish: Callable[[OutgoingMessage], object]
    source: str

    def send(self, received: ReceivedEvent, _: Subscriber) -> None:
        """Send a copy and wait for its confirmation, or raise ``SourceUnavailableError``.

        Raises:
            RejectedMessageError: The copy is invalid, which counts as a failed attempt.
        """
        copy = outgoing(received.message, self.exchange, received.addressee, source=self.source)
        try:
            self.publish(copy)
        except (NotConnectedError, NotConfirmedError, UndeliverableError) as error:
            raise SourceUnavailableError(f"could not send its delayed copy: {error}") from error
