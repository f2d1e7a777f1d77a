"""Name servers, topic routes, and the queue of each aggregate.

An aggregate's queue is the jump consistent hash (Lamping and Veach, https://arxiv.org/abs/1406.2294)
of its id's Java hash code. A 5.x proxy makes the same choice, so both adapters can publish one
aggregate's events without reordering them.

The native client hashes over the queues of the live brokers, so aggregates move when a broker
stops, as they do for any sender that starts meanwhile. An order configuration on the name server
pins the list of queues instead. The outbox's events wait until a topic on several brokers has one.
"""

import functools
import operator
import socket
import ssl
import struct
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.application.outbox.sending.send_context import current_send
from pragmatic_ddd_rocketmq.errors import NoRouteError, RocketMqStartError
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq_remoting import routes
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.diagnosis import USE_BUILTIN, hidden_pin, pin_advice
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials
from pragmatic_ddd_rocketmq_remoting.routes import Route

_logger = get_logger(__name__)
pin_misuse = MisuseLog(__name__)

_MULTIPLIER = 2862933555777941757
_32_BITS = (1 << 32) - 1
_64_BITS = (1 << 64) - 1

_TIMEOUT_SECONDS = 3.0
REFRESH_SECONDS = 30.0  # the native client's interval


class NameServers(routes.NameServers):
    """Name servers, with the checks that the native client lacks."""

    def resolved(self) -> NameServers:
        """Return the IP addresses of those names that resolve.

        The native client aborts the process within 30 s if it is given a name that does not.

        Raises:
            RocketMqStartError: No name resolves.
        """
        numbers: dict[tuple[str, int], None] = {}
        problems = []
        for host, port in self.addresses:
            try:
                found = socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)
            except OSError as error:
                problems.append(f"{host}: {error}")
            else:
                numbers.update({(str(entry[4][0]), port): None for entry in found})
        if not numbers:
            raise RocketMqStartError(
                f"cannot resolve any name server of {self} ({'; '.join(problems)})"
            )
        return NameServers(tuple(numbers))

    def brokers(self, *, timeout_seconds: float, tls: ssl.SSLContext | None = None) -> list[str]:
        """Return the broker addresses from the first name server that lists any.

        The native client starts silently without a name server, so this is checked here. The
        timeout applies to each name server.

        Raises:
            RocketMqStartError: No name server listed a broker.
        """
        client = Client(name_servers=self, timeout_seconds=timeout_seconds, tls=tls)
        try:
            return client.broker_addresses()
        except RemotingError as error:
            raise RocketMqStartError(f"no name server has a broker ({error})") from error


def java_hash_code(text: str) -> int:
    """Return ``String.hashCode()`` of Java: over UTF-16 code units, as a signed 32-bit number."""
    units = _code_units(text)
    code: int = sum(map(operator.mul, units, _powers(len(units)), strict=False)) & _32_BITS
    return code - (1 << 32) if code >> 31 else code


def _code_units(text: str) -> Sequence[int]:
    if text.isascii():
        return text.encode()
    units = text.encode("utf-16-be", "surrogatepass")
    return struct.unpack(f">{len(units) // 2}H", units)


@functools.lru_cache(maxsize=256)
def _powers(count: int) -> tuple[int, ...]:
    """Return the weight of each code unit in a string of that length."""
    return tuple(pow(31, exponent, 1 << 32) for exponent in reversed(range(count)))


def jump_consistent_hash(key: int, buckets: int) -> int:
    """Return the zero-based bucket for the lower 64 bits of a key."""
    state = key & _64_BITS
    bucket, candidate = 0, 0
    while candidate < buckets:
        bucket = candidate
        state = (state * _MULTIPLIER + 1) & _64_BITS
        candidate = int((bucket + 1) / (((state >> 33) + 1) / (1 << 31)))
    return bucket


def queue_of(route: Route, sharding_key: str) -> tuple[str, int]:
    """Return the broker name and number of a key's queue; an empty name if none is writable."""
    index = jump_consistent_hash(java_hash_code(sharding_key), sum(route.queues.values()))
    for name, count in route.queues.items():
        if index < count:
            return name, index
        index -= count
    return "", 0


def unread_queue_error(topic: str, route: Route, name: str, queue: int) -> NoRouteError | None:
    """Return why a queue's events must wait, if it is beyond the read queues of its broker."""
    # Without the read permission, reading is only paused. A template sets its own counts.
    if route.is_template or queue < route.read_queues.get(name, queue + 1):
        return None
    return NoRouteError(
        f"no consumer can read queue {queue} of topic {topic} on broker {name}, which has more "
        "write queues than read queues; `pragmatic-ddd doctor` prints the command that repairs it"
    )


def unpinned_error(message: OutgoingMessage, route: Route, client: Client) -> NoRouteError | None:
    """Return why an event must wait, if a stopped broker could move its aggregate."""
    # Only the outbox can hold a message. Dead letters, delayed copies and broadcasts bypass it.
    if not (route.lacks_pin and message.needs_order and current_send.get() is not None):
        return None
    topic = message.topic
    if route.is_template:
        return NoRouteError(
            f"topic {topic} does not exist, and several brokers could create it at different "
            "times, which reorders events; run `pragmatic-ddd topics create --broker-name NAME`"
        )
    return NoRouteError(
        f"topic {topic} spans several brokers and is not pinned, so a stopped broker could reorder "
        "its events; move it to one broker and restart this process, or "
        f"{pin_advice(topic, route.queues, client)}"
    )


def check_route(message: OutgoingMessage, route: Route, client: Client) -> None:
    """Raise ``NoRouteError`` if the topic lacks a pin, or no consumer reads the message's queue."""
    if (error := unpinned_error(message, route, client)) is not None:
        raise error
    if any(count > route.read_queues.get(name, count) for name, count in route.queues.items()):
        error = unread_queue_error(message.topic, route, *queue_of(route, message.sharding_key))
        if error is not None:
            raise error


def _broker_of(route: Route, sharding_key: str) -> str:
    if len(route.queues) > 1:
        return queue_of(route, sharding_key)[0]
    return next(iter(route.queues), "")


def warn_of_unpinned(topic: str, route: Route, client: Client, misuse: MisuseLog) -> None:
    """Log once if a topic on several brokers is not pinned, for the messages that are not held."""
    if len(route.queues) <= 1 or route.is_pinned or misuse.has_logged("unpinned-topic", topic):
        return
    if topic.endswith(DEAD_LETTER_SUFFIX):  # dead letters have no order
        return
    if route.may_hide_pin:
        found = hidden_pin(topic, "rocketmq")
        misuse.once("unpinned-topic", topic).warn("%s; %s", found.problem, found.fix)
        return
    misuse.once("unpinned-topic", topic).warn(
        "topic %s spans several brokers and is not pinned: if a broker stops, aggregates can "
        "move to other queues and their events can be consumed out of order; %s",
        topic,
        pin_advice(topic, route.queues, client),
    )


def background_client(name_servers: NameServers, credentials: Credentials | None) -> Client:
    """Return a client for lookups that are not part of a send."""
    return Client(
        name_servers=name_servers, credentials=credentials, timeout_seconds=_TIMEOUT_SECONDS
    )


@attrs.define(eq=False)
class Routes:
    """Caches the native producer's routes, and reports unpinned topics and proxies.

    It fetches in the background, and is thread-safe.

    Attributes:
        name_servers: Where routes are fetched.
        credentials: The account, if any.
        health: Receives the brokers of each route.
    """

    name_servers: NameServers
    credentials: Credentials | None
    health: ClusterHealth
    _routes: dict[str, Route] = attrs.field(factory=dict, init=False)
    _refresh_at: dict[str, float] = attrs.field(factory=dict, init=False)
    _misuse: MisuseLog = attrs.field(factory=pin_misuse.scoped, init=False, repr=False)
    _has_probed: bool = attrs.field(default=False, init=False)

    def broker_of(self, topic: str, sharding_key: str) -> str:
        """Return the name of the broker that holds a key's queue; empty if it is not known yet."""
        now = time.monotonic()
        if now >= self._refresh_at.get(topic, now):
            self._refresh_at[topic] = now + REFRESH_SECONDS
            with suppress(RuntimeError):  # no thread can start during interpreter shutdown
                threading.Thread(
                    target=self._refresh, args=(topic,), name="rocketmq-route", daemon=True
                ).start()
        route = self._routes.get(topic)
        return "" if route is None else _broker_of(route, sharding_key)

    def check(self, message: OutgoingMessage) -> None:
        """Raise ``NoRouteError`` if the cached route shows that a message must wait."""
        if (route := self._routes.get(message.topic)) is not None:
            check_route(message, route, self._client)

    @functools.cached_property
    def _client(self) -> Client:
        return background_client(self.name_servers, self.credentials)

    def _refresh(self, topic: str) -> None:
        client = self._client
        try:
            route = client.route(topic)
        except RemotingError as error:
            _logger.debug("%s", error)  # the send reports a missing route
            self._refresh_at[topic] = time.monotonic() + _TIMEOUT_SECONDS
            return
        self.health.add(route.queues)
        previous = self._routes.get(topic)
        # A stopped broker leaves the route, which must not release the waiting events.
        if previous is None or not previous.lacks_pin or route.lacks_pin or route.is_pinned:
            self._routes[topic] = route
        warn_of_unpinned(topic, route, client, self._misuse)
        if route.masters and not self._has_probed:
            self._has_probed = True
            if client.needs_broker_name(route.masters[0], topic):
                _logger.error(
                    "librocketmq cannot publish through the proxy at %s; %s",
                    route.masters[0].host_and_port,
                    USE_BUILTIN,
                )
