"""Topic routes: which broker holds an aggregate's queue, and whether that assignment is pinned.

The native client hashes an aggregate over the queues of the live brokers, so aggregates move when
a broker stops. An order configuration on the name server pins the list of queues instead.
"""

import json
import logging
import re
import threading
import time
from collections.abc import Mapping
from contextlib import suppress

import attrs

from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq.credentials import Credentials
from pragmatic_ddd_rocketmq.name_server import NameServers
from pragmatic_ddd_rocketmq.queue_selection import java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq.remoting import request

_logger = logging.getLogger(__name__)

_GET_ROUTEINFO_BY_TOPIC = 105
_WRITABLE = 2
_MASTER = "0"
_TIMEOUT_SECONDS = 3.0
_REFRESH_SECONDS = 30.0  # the native client's interval
_UNQUOTED_KEY = re.compile(rb'([{,])(\d+):(?=")')  # name servers write broker ids without quotes


class NoRouteError(Exception):
    """No name server returned a route for a topic."""


@attrs.frozen(kw_only=True)
class Route:
    """The brokers of a topic.

    Attributes:
        queues: The number of writable queues by broker name, in the native client's order.
        is_pinned: Whether ``queues`` stays the same when a broker stops.
        masters: Host and port of each live master.
    """

    queues: Mapping[str, int]
    is_pinned: bool
    masters: tuple[tuple[str, int], ...]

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
    masters = (each["brokerAddrs"].get(_MASTER, "").rpartition(":") for each in data["brokerDatas"])
    return Route(
        queues={name: int(count) for name, count in queues},
        is_pinned=bool(pinned),
        masters=tuple((host, int(port)) for host, _, port in masters if host),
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
