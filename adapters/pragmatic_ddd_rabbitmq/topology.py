"""The exchanges, queues and bindings of a service.

::

    shop-events ──shop.order.paid──▶ warehouse ──┬──▶ warehouse-1 ──▶ one active consumer
    topic exchange                   exchange    └──▶ warehouse-2 ──▶ one active consumer

    warehouse-dead-letter            exchange and queue for dead letters
    warehouse-delay-60000            exchange and queue for delayed copies ──60 s──▶ warehouse

The group's exchange is bound to the subscribed event types. With several queues, it partitions by
aggregate id, using RabbitMQ's consistent-hash plugin. Each queue has a single active consumer,
which preserves the order within an aggregate.
"""

import contextlib
import datetime as dt
import enum
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import attrs
from amqp.exceptions import AccessRefused, ChannelError, NotFound, PreconditionFailed

from pragmatic_ddd.application.events.wire_format import SUBJECT
from pragmatic_ddd_rabbitmq.messages import PREFIX
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

# Not -1: that means 0 on RabbitMQ 3, and some 4.x releases mishandle it in a policy.
NO_DELIVERY_LIMIT: Final = 1_000_000_000
DEFAULT_DELIVERY_LIMIT: Final = 20
FIRST_WITH_DELIVERY_LIMIT: Final = (4,)

NAME_CLASH_FIX: Final = (
    "rename the consumer group or the topic: each needs an exchange with its own name. If the "
    "group has already run, rename the topic, because a new group leaves the queued events behind"
)

_TOPIC: Final = "topic"
_FANOUT: Final = "fanout"
_CONSISTENT_HASH: Final = "x-consistent-hash"
_QUEUE_WEIGHT: Final = "1"  # each queue's weight in the consistent hash
_DEAD_LETTER: Final = "-dead-letter"
_DELAY: Final = "-delay-"
_OTHER_TYPE: Final = re.compile(
    r"'type' for exchange .* received '+(.+?)'+ but current is '+(.+?)'"
)
_MILLISECOND: Final = dt.timedelta(milliseconds=1)


class TopologyMode(enum.StrEnum):
    """How exchanges, queues and bindings are managed.

    Attributes:
        DECLARE: Create them at startup. Existing ones must have the same arguments.
        CHECK: Fail at startup if an exchange or queue is missing. Bindings cannot be checked.
        TRUST: Assume that they exist. The broker need not be reachable at startup.
    """

    DECLARE = "declare"
    CHECK = "check"
    TRUST = "trust"


@attrs.frozen
class Binding:
    """A subscription to one event type (the routing key) on a topic exchange."""

    exchange: str
    routing_key: str


@attrs.frozen(kw_only=True)
class GroupTopology:
    """The exchanges and queues of a consumer group.

    Attributes:
        group: The name of the group and its exchange.
        bindings: The subscribed events.
        queue_count: The number of queues.
        queue_type: ``quorum`` or ``classic``.
        delay: The delay for delayed subscribers. Zero means no delay queue.
    """

    group: str
    bindings: Sequence[Binding]
    queue_count: int
    queue_type: str
    delay: dt.timedelta

    @property
    def queues(self) -> list[str]:
        """Names of the queues to be consumed."""
        return _queue_names(self.group, self.queue_count)

    @property
    def dead_letter(self) -> str:
        """The name of the dead-letter exchange and queue."""
        return self.group + _DEAD_LETTER

    @property
    def delayed(self) -> str | None:
        """The name of the delay exchange and queue, if there is a delay.

        It includes the delay, because a queue's TTL is immutable. An old queue keeps draining.
        """
        milliseconds = self.delay // _MILLISECOND
        return f"{self.group}{_DELAY}{milliseconds}" if milliseconds else None

    @property
    def own_exchanges(self) -> frozenset[str]:
        """The names of the group's exchanges, which are not topic exchanges."""
        return frozenset({self.group, self.dead_letter, self.delayed or self.group})

    @property
    def unused_queues(self) -> list[str]:
        """The names of queues that exist only if the group once had a different queue count.

        The group's exchange would keep routing events to them, without a consumer.
        """
        if self.queue_count == 1:
            return [f"{self.group}-1"]
        return [self.group, f"{self.group}-{self.queue_count + 1}"]

    def name_clashes(self, topics: Iterable[str]) -> list[str]:
        """Describe the topics that cannot be declared together with the group's exchanges."""
        return [
            f"topic {topic} has the name of an exchange of consumer group {self.group}"
            for topic in sorted(self.own_exchanges.intersection(topics))
        ]

    def declare(self, channel: AmqpChannel, *, lift_delivery_limit: bool = False) -> list[str]:
        """Declare the exchanges, queues and bindings.

        Args:
            channel: An open channel.
            lift_delivery_limit: Whether to override the broker's default delivery limit.

        Returns:
            The existing queues whose limit could not be lifted: queue arguments are immutable.

        Raises:
            amqp.AMQPError: A permission is missing, or an object exists with other arguments.
        """
        for exchange in dict.fromkeys(binding.exchange for binding in self.bindings):
            declare_topic_exchange(channel, exchange)
        self._declare_exchange(channel)
        limited = []
        for queue, arguments in self.queue_arguments().items():
            if not lift_delivery_limit:
                self._declare_queue(channel, queue, arguments)
            elif self.mismatch(channel, queue, is_unlimited=True):
                self._declare_queue(channel, queue, arguments)
                limited.append(queue)
        channel.exchange_declare(self.dead_letter, _FANOUT, durable=True, auto_delete=False)
        channel.queue_bind(self.dead_letter, self.dead_letter)
        for queue in self.queues:
            channel.queue_bind(queue, self.group, routing_key=_QUEUE_WEIGHT)
        self._declare_delay(channel)
        for binding in self.bindings:
            channel.exchange_bind(
                self.group, source=binding.exchange, routing_key=binding.routing_key
            )
        return limited

    def check(self, channel: AmqpChannel) -> None:
        """Raise ``amqp.AMQPError`` if an exchange or queue is missing."""
        delayed = [self.delayed] if self.delayed else []
        sources = dict.fromkeys(binding.exchange for binding in self.bindings)
        for exchange in (*sources, self.group, self.dead_letter, *delayed):
            channel.exchange_declare(exchange, "", passive=True, auto_delete=False)
        for queue in (*self.queues, self.dead_letter, *delayed):
            channel.queue_declare(queue, passive=True)

    def mismatch(self, channel: AmqpChannel, queue: str, *, is_unlimited: bool) -> str | None:
        """Declare a queue, and return how it differs if it exists with other arguments.

        AMQP reveals a queue's arguments only by rejecting a declaration with different ones.

        Args:
            channel: An open channel, which stays open.
            queue: One of the group's queues.
            is_unlimited: Whether to expect a lifted delivery limit.

        Raises:
            amqp.AccessRefused: The user lacks the configure permission.
        """
        limit = {"x-delivery-limit": NO_DELIVERY_LIMIT} if is_unlimited else {}
        try:
            with spare_channel(channel) as spare:
                self._declare_queue(spare, queue, {**self.queue_arguments()[queue], **limit})
        except PreconditionFailed as error:
            return str(error.reply_text)
        return None

    def is_named_like_topic(self, channel: AmqpChannel) -> bool:
        """Return whether the group's exchange, which must exist, is a topic exchange.

        Raises:
            amqp.AccessRefused: The user lacks the configure permission.
        """
        try:
            with spare_channel(channel) as spare:
                spare.exchange_declare(self.group, _FANOUT, durable=True, auto_delete=False)
        except PreconditionFailed as error:
            return is_name_clash(str(error.reply_text))
        return False

    def _declare_exchange(self, channel: AmqpChannel) -> None:
        is_divided = self.queue_count > 1
        channel.exchange_declare(
            self.group,
            _CONSISTENT_HASH if is_divided else _FANOUT,
            durable=True,
            auto_delete=False,
            arguments={"hash-header": PREFIX + SUBJECT} if is_divided else None,
        )

    def _declare_delay(self, channel: AmqpChannel) -> None:
        if self.delayed is None:
            return
        channel.exchange_declare(self.delayed, _FANOUT, durable=True, auto_delete=False)
        channel.queue_bind(self.delayed, self.delayed)

    def queue_arguments(self) -> dict[str, dict[str, object]]:
        """Return the specific arguments of each of the group's queues."""
        queues: dict[str, dict[str, object]] = {self.dead_letter: {}}
        for queue in self.queues:
            queues[queue] = {
                "x-single-active-consumer": True,
                **self._dead_letter_to(self.dead_letter),
            }
        if self.delayed is not None:
            milliseconds = self.delay // _MILLISECOND
            queues[self.delayed] = {
                "x-message-ttl": milliseconds,
                **self._dead_letter_to(self.group),
            }
        return queues

    def _dead_letter_to(self, exchange: str) -> dict[str, object]:
        arguments: dict[str, object] = {"x-dead-letter-exchange": exchange}
        if self.queue_type == "quorum":
            arguments["x-dead-letter-strategy"] = "at-least-once"
        return arguments

    def _declare_queue(self, channel: AmqpChannel, name: str, arguments: dict[str, object]) -> None:
        channel.queue_declare(
            name,
            durable=True,
            auto_delete=False,
            arguments={
                "x-queue-type": self.queue_type,
                "x-overflow": "reject-publish",  # at a length limit, nack instead of dropping
                **arguments,
            },
        )


@contextlib.contextmanager
def spare_channel(channel: AmqpChannel) -> Iterator[AmqpChannel]:
    """Provide another channel for a request whose rejection would close ``channel``."""
    spare = channel.connection.channel()
    try:
        yield spare
    except ChannelError:
        spare.collect()  # frees its number: a connection has only 2047
        raise
    spare.close()


def exists(channel: AmqpChannel, kind: str, name: str) -> bool | None:
    """Return whether an exchange or queue exists, or ``None`` if the user may not ask."""
    try:
        with spare_channel(channel) as spare:
            if kind == "queue":
                spare.queue_declare(name, passive=True)
            else:
                spare.exchange_declare(name, "", passive=True, auto_delete=False)
    except NotFound:
        return False
    except AccessRefused:
        return None
    return True


def delivery_limit_policy(group: str, queues: Sequence[str], virtual_host: str) -> str:
    """Return the command that lifts the delivery limit of existing queues."""
    pattern = "|".join(queues).replace(".", r"\.")
    return (
        f"rabbitmqctl set_policy -p '{virtual_host}' --apply-to queues {group}-delivery-limit "
        f"'^({pattern})$' '{{\"delivery-limit\": {NO_DELIVERY_LIMIT}}}'"
    )


def is_name_clash(reason: str) -> bool:
    """Return whether a declaration was rejected because a topic and a group share a name."""
    found = _OTHER_TYPE.search(reason)
    return found is not None and set(found.groups()) - {_FANOUT, _CONSISTENT_HASH} == {_TOPIC}


def declare_topic_exchange(channel: AmqpChannel, name: str) -> None:
    """Declare a topic exchange without waiting. A failure closes the channel."""
    channel.exchange_declare(name, _TOPIC, durable=True, auto_delete=False, nowait=True)


def _queue_names(group: str, count: int) -> list[str]:
    if count == 1:
        return [group]
    return [f"{group}-{number}" for number in range(1, count + 1)]
