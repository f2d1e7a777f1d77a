"""Keeps a send from creating a topic that already exists on a stopped broker.

Name servers forget a stopped broker, so its topics look new. Another broker with
``autoCreateTopicEnable`` would create them again, and later events would overtake those on the
stopped one. The outbox's receipts show whether a topic is new.

The guard needs ``SqlAlchemyOutboxStore``. It misses a topic whose receipts are purged or are not
among the latest, and messages that bypass the outbox, such as broadcasts.
"""

from contextlib import suppress

import attrs

from pragmatic_ddd.application.outbox.sending.send_context import SendContext, current_send
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd_rocketmq.errors import NoRouteError
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq.producer import SendReceipt
from pragmatic_ddd_rocketmq.topology import check_route
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError, UnknownTopicError
from pragmatic_ddd_rocketmq_remoting.protocol import TEMPLATE_TOPIC


def receipt_of(receipt: SendReceipt, topic: str) -> Receipt:
    """Return the outbox's receipt. It is a stored format, from which the store reads the topic."""
    return Receipt(f"{receipt.message_id} at offset {receipt.queue_offset} on {topic}")


@attrs.define(eq=False)
class TopicGuard:
    """Decides whether the outbox may send to a topic that has no route. Thread-safe."""

    # Remembered, because other topics' receipts displace the evidence during the outage.
    _used_topics: set[str] = attrs.field(factory=set, init=False)

    def objection(self, topic: str, send: SendContext) -> NoRouteError | None:
        """Return why the topic's events must wait, or ``None`` to send them."""
        if topic not in self._used_topics:
            try:
                latest_topics = send.latest_topics("rocketmq")
            except OutboxStoreError as error:
                return NoRouteError(
                    f"topic {topic} has no route, and the outbox's receipts, which show whether it "
                    f"is new, cannot be read: {error}"
                )
            if topic not in latest_topics:
                return None
            self._used_topics.add(topic)
        return NoRouteError(
            f"topic {topic} has received events before, but no running broker has it: start "
            "its broker, or run `pragmatic-ddd topics create` if that broker was replaced"
        )


@attrs.define(eq=False)
class NativeTopicGuard:
    """Looks up a route for librocketmq, which does not report that it creates a topic. Thread-safe.

    Attributes:
        client: Fetches the routes.
        send_seconds: The longest duration of the send that follows.
        confirmed_topics: Their routes are cached by the library, so they need no lookup.
    """

    client: Client
    send_seconds: float
    confirmed_topics: set[str] = attrs.field(factory=set, init=False)
    _guard: TopicGuard = attrs.field(factory=TopicGuard, init=False)

    def check(self, message: OutgoingMessage) -> None:
        """Raise ``NoRouteError`` if the message must wait."""
        topic = message.topic
        if topic in self.confirmed_topics or (send := current_send.get()) is None:
            return
        if self._is_missing(message):
            objection = self._guard.objection(topic, send)
            # The receipt may be that of another thread, which has just created the topic.
            if objection is not None and topic not in self.confirmed_topics:
                raise objection
            with suppress(RemotingError):  # without a template, the send creates nothing
                template = attrs.evolve(self.client.route(TEMPLATE_TOPIC), is_template=True)
                check_route(message, template, self.client)
        if send.lease_seconds() <= self.send_seconds:
            raise NoRouteError(f"looking up topic {topic} has left too little of the lease")

    def _is_missing(self, message: OutgoingMessage) -> bool:
        """Also check the route, because none may be cached yet."""
        try:
            route = self.client.route(message.topic)
        except RemotingError as error:
            # The send reports unreachable name servers, without which it creates nothing.
            return isinstance(error, UnknownTopicError)
        check_route(message, route, self.client)
        return False
