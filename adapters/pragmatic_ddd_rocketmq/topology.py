"""Name servers, topic routes, and the queue of each aggregate.

An aggregate's queue is the jump consistent hash (Lamping and Veach, https://arxiv.org/abs/1406.2294)
of its id's Java hash code. A 5.x proxy makes the same choice, so both adapters can publish one
aggregate's events without reordering them.

The native client hashes over the queues of the live brokers, so aggregates move when a broker
stops. An order configuration on the name server pins the list of queues instead.
"""

import functools
import json
import logging
import operator
import re
import socket
import struct
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

import attrs

from pragmatic_ddd.application.arguments import redacted_address
from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq.errors import RocketMqStartError
from pragmatic_ddd_rocketmq.remoting import Credentials, request

_logger = logging.getLogger(__name__)

_GET_BROKER_CLUSTER_INFO = 106
_ADDRESS = re.compile(r"([A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?):(\d{1,5})")
_BROKER_ADDRESS = re.compile(rb'"?\d+"?\s*:\s*"([^"]+:\d+)"')
_MAX_PORT = 65535

_MULTIPLIER = 2862933555777941757
_32_BITS = (1 << 32) - 1
_64_BITS = (1 << 64) - 1

_GET_ROUTEINFO_BY_TOPIC = 105
_WRITABLE = 2
_MASTER = "0"
_TIMEOUT_SECONDS = 3.0
_REFRESH_SECONDS = 30.0  # the native client's interval
_UNQUOTED_KEY = re.compile(rb'([{,])(\d+):(?=")')  # name servers write broker ids without quotes


@attrs.frozen
class NameServers:
    """The addresses of a cluster's name servers. Equality ignores their order."""

    addresses: tuple[tuple[str, int], ...] = attrs.field(eq=frozenset)

    @classmethod
    def parse(cls, text: str) -> "NameServers":
        """Parse ``host:port`` pairs separated by semicolons, or raise ``ValueError``."""
        if "@" in text:  # it may follow a password that contains semicolons
            raise ValueError(f"{redacted_address(text)} is not host:port")
        addresses = []
        for part in filter(None, (part.strip() for part in text.split(";"))):
            found = _ADDRESS.fullmatch(part)
            if found is None or not 0 < int(found[2]) <= _MAX_PORT:
                raise ValueError(f"{part!r} is not host:port")
            addresses.append((found[1], int(found[2])))
        if not addresses:
            raise ValueError("expected host:port, or several separated by semicolons")
        return cls(tuple(addresses))

    def __str__(self) -> str:
        return ";".join(f"{host}:{port}" for host, port in self.addresses)

    def resolved(self) -> "NameServers":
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

    def brokers(self, *, timeout_seconds: float) -> list[str]:
        """Return the broker addresses from the first name server that lists any.

        The native client starts silently without a name server, so this is checked here. The
        timeout applies to each name server.

        Raises:
            RocketMqStartError: No name server listed a broker.
        """
        problems = []
        for host, port in self.addresses:
            try:
                if brokers := _fetch_brokers(host, port, timeout_seconds):
                    return brokers
                problems.append(f"{host}:{port} knows no broker")
            except (OSError, ValueError) as error:
                problems.append(f"{host}:{port}: {str(error) or type(error).__name__}")
        raise RocketMqStartError(f"no name server has a broker ({'; '.join(problems)})")


def _fetch_brokers(host: str, port: int, timeout_seconds: float) -> list[str]:
    body = request((host, port), _GET_BROKER_CLUSTER_INFO, {}, timeout_seconds=timeout_seconds).body
    table = body[body.find(b'"brokerAddrTable"') :]
    return sorted({address.decode(errors="replace") for address in _BROKER_ADDRESS.findall(table)})


def java_hash_code(text: str) -> int:
    """Return ``String.hashCode()`` of Java: over UTF-16 code units, as a signed 32-bit number."""
    units = _code_units(text)
    code: int = sum(map(operator.mul, units, _powers(len(units)))) & _32_BITS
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


class NoRouteError(Exception):
    """No name server returned a route for a topic."""


@attrs.frozen(kw_only=True)
class Route:
    """The brokers of a topic.

    Attributes:
        queues: The number of writable queues by broker name, in the native client's order.
        is_pinned: Whether ``queues`` stays the same when a broker stops.
        masters: The number of readable queues by host and port of each live master.
    """

    queues: Mapping[str, int]
    is_pinned: bool
    masters: Mapping[tuple[str, int], int]

    def broker_of(self, sharding_key: str) -> str:
        """Return the name of the broker that holds a key's queue; empty if none is writable."""
        if len(self.queues) > 1:
            index = jump_consistent_hash(java_hash_code(sharding_key), sum(self.queues.values()))
            for name, count in self.queues.items():
                if index < count:
                    return name
                index -= count
        return next(iter(self.queues), "")


def fetch_route(name_servers: NameServers, topic: str, credentials: Credentials | None) -> Route:
    """Return the route from the first name server that has one.

    Raises:
        NoRouteError: None is reachable or knows the topic.
    """
    problems = []
    for address in name_servers.addresses:
        try:
            response = request(
                address,
                _GET_ROUTEINFO_BY_TOPIC,
                {"topic": topic},
                timeout_seconds=_TIMEOUT_SECONDS,
                credentials=credentials,
            )
            if response.code == 0:
                return _parse_route(response.body)
            problems.append(response.remark.partition("\n")[0])
        except (OSError, ValueError, KeyError, TypeError) as error:
            problems.append(repr(error))
    raise NoRouteError(f"no route for topic {topic} at {name_servers}: {'; '.join(problems)}")


def _parse_route(body: bytes) -> Route:
    data = json.loads(_UNQUOTED_KEY.sub(rb'\1"\2":', body))
    if pinned := data.get("orderTopicConf"):
        queues = [each.split(":") for each in pinned.split(";") if each]
    else:
        queues = sorted(
            (each["brokerName"], each["writeQueueNums"])
            for each in data["queueDatas"]
            if each["perm"] & _WRITABLE
        )
    readable = {each["brokerName"]: each["readQueueNums"] for each in data["queueDatas"]}
    masters = {}
    for each in data["brokerDatas"]:
        host, _, port = each["brokerAddrs"].get(_MASTER, "").rpartition(":")
        if host:
            masters[host, int(port)] = readable.get(each["brokerName"], 0)
    return Route(
        queues={name: int(count) for name, count in queues},
        is_pinned=bool(pinned),
        masters=masters,
    )


@attrs.define(eq=False)
class Routes:
    """Caches routes and warns about unpinned topics. Fetches in the background; thread-safe.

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
    _warned: set[str] = attrs.field(factory=set, init=False)

    def broker_of(self, topic: str, sharding_key: str) -> str:
        """Return the name of the broker that holds a key's queue; empty if it is not known yet."""
        now = time.monotonic()
        if now >= self._refresh_at.get(topic, now):
            self._refresh_at[topic] = now + _REFRESH_SECONDS
            with suppress(RuntimeError):  # no thread can start during interpreter shutdown
                threading.Thread(
                    target=self._refresh, args=(topic,), name="rocketmq-route", daemon=True
                ).start()
        route = self._routes.get(topic)
        return "" if route is None else route.broker_of(sharding_key)

    def _refresh(self, topic: str) -> None:
        try:
            route = fetch_route(self.name_servers, topic, self.credentials)
        except NoRouteError as error:
            _logger.debug("%s", error)  # the send reports a missing route
            self._refresh_at[topic] = time.monotonic() + _TIMEOUT_SECONDS
            return
        self.health.add(route.queues)
        self._routes[topic] = route
        if len(route.queues) > 1 and not route.is_pinned and topic not in self._warned:
            self._warned.add(topic)
            queues = ";".join(f"{name}:{count}" for name, count in route.queues.items())
            _logger.warning(
                "topic %s spans several brokers and is not pinned: if a broker stops, aggregates "
                "move to other queues and their events can be consumed out of order. Set "
                "orderMessageEnable=true on every name server, then run: "
                "mqadmin updateOrderConf -n '%s' -m put -t %s -v '%s'",
                topic,
                self.name_servers,
                topic,
                queues,
            )
