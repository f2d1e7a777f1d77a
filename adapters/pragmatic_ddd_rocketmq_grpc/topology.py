"""Topic routes: which proxy and broker receive a message.

The client caches routes and refreshes them every 30 s. It reports an unknown topic and an
unreachable proxy identically, so a failed lookup is repeated here to get the status code.
"""

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq_grpc.client import Connection
from pragmatic_ddd_rocketmq_grpc.errors import (
    OK,
    SEND_ERRORS,
    NoRouteError,
    NotAvailableError,
    NotConfirmedError,
    SendError,
    as_retryable,
    failure,
    name_of,
    status_error,
)
from pragmatic_ddd_rocketmq_grpc.messages import queue_index

_logger = get_logger(__name__)
_misuse = MisuseLog(__name__)

_MISSING_ROUTE_SECONDS = 2.0  # the client logs an error for every failed lookup
_WHOLE_BROKER = -1  # in place of a queue's number


@attrs.define(eq=False, kw_only=True)
class Routes:
    """The routes of one client. Registers each topic's brokers with ``health``."""

    connection: Connection
    client: Any
    health: ClusterHealth = attrs.field(factory=ClusterHealth)
    # By topic and proxy address: the broker name of each writable queue, in the proxy's order.
    _brokers: dict[tuple[str, Any], list[str]] = attrs.field(factory=dict, init=False)
    _missing: dict[str, tuple[float, str]] = attrs.field(factory=dict, init=False)
    _misuse: MisuseLog = attrs.field(factory=_misuse.scoped, init=False, repr=False)
    _selectors: dict[str, tuple[object, Any]] = attrs.field(factory=dict, init=False)
    _readable: dict[str, tuple[object, dict[str, Any]]] = attrs.field(factory=dict, init=False)
    _known: set[str] = attrs.field(factory=set, init=False)

    def address(self, topic: str, message_group: str | None, *, deadline: float) -> Any:  # noqa: ANN401
        """Return the proxy address that the client would select, or raise a ``SendError``."""
        selector = self._selector(topic, deadline)
        if message_group is None:
            return selector.select_next_queue().endpoints
        return selector.select_queue_by_hash_key(message_group).endpoints

    def broker(self, topic: str, message_group: str | None, address: Any) -> str:  # noqa: ANN401
        """Return the broker that the proxy at ``address`` will choose; empty if it may be any."""
        brokers = self._brokers[topic, address]
        if brokers[0] == brokers[-1]:
            return brokers[0]
        return "" if message_group is None else brokers[queue_index(message_group, len(brokers))]

    def is_fifo(self, topic: str) -> bool:
        """Return whether a topic that ``address`` has resolved accepts message groups."""
        fifo = self.connection.library.protocol.MessageType.FIFO
        return any(
            fifo in queue.accept_message_types for queue in _queues(self._selectors[topic][0])
        )

    def readable(self, topic: str) -> Mapping[str, Any]:
        """Return one readable queue per broker of a topic, or raise a ``SendError``."""
        self._route(topic, math.inf)
        if found := self.known_readable(topic):
            return found
        raise NoRouteError(f"topic {topic} has no readable queue")

    def known_readable(self, topic: str) -> Mapping[str, Any]:
        """Return one readable queue per broker of a topic, if its route is cached."""
        if topic not in self._known:
            return {}
        route = self._route(topic, math.inf)
        if topic not in self._readable or self._readable[topic][0] is not route:
            found: dict[str, Any] = {}
            for queue in _queues(route):
                if queue.is_readable() and queue.is_master_broker():
                    found.setdefault(queue.message_queue0().broker.name, queue)
            self._readable[topic] = (route, found)
        return self._readable[topic][1]

    def _selector(self, topic: str, deadline: float) -> Any:  # noqa: ANN401 - the client ships no types
        route = self._route(topic, deadline)
        known = self._selectors.get(topic)
        if known is not None and known[0] is route:
            return known[1]
        queues = [
            queue for queue in _queues(route) if queue.is_writable() and queue.is_master_broker()
        ]
        if not queues:
            raise NoRouteError(f"topic {topic} has no writable queue")
        self._record_brokers(topic, queues)
        selector = self.connection.library.queue_selector.producer_queue_selector(route)
        self._selectors[topic] = (route, selector)
        return selector

    def _record_brokers(self, topic: str, queues: Sequence[Any]) -> None:
        located = [(queue.endpoints, queue.message_queue0().broker.name) for queue in queues]
        for address in {address for address, _ in located}:
            self._brokers[topic, address] = sorted(name for at, name in located if at == address)
        counts = Counter(sorted(name for _, name in located))
        self.health.add(counts)
        delay_only = {self.connection.library.protocol.MessageType.DELAY}
        needs_order = queues[0].accept_message_types != delay_only
        if len(counts) > 1 and needs_order:
            self._misuse.once("unpinned-topic", topic).warn(
                "topic %s spans several brokers, and the proxy does not report whether it is "
                "pinned. If it is not and a broker stops, events can be consumed out of order. "
                "Keep the topic on one broker or, with a cluster-mode proxy and brokers without "
                "replicas, set orderMessageEnable=true on every name server and run: "
                "mqadmin updateOrderConf -n <name servers> -m put -t %s -v '%s'",
                topic,
                topic,
                ";".join(f"{name}:{count}" for name, count in counts.items()),
            )

    def _route(self, topic: str, deadline: float) -> Any:  # noqa: ANN401 - as above
        if topic not in self._known:
            retry_at, problem = self._missing.get(topic, (-math.inf, ""))
            if time.monotonic() < retry_at:
                raise NoRouteError(problem)
            longest = self.connection.route_timeout.total_seconds()
            if time.monotonic() + longest > deadline:
                raise NotAvailableError(f"timed out before looking up the route of topic {topic}")
        try:
            route = self.client.route_manager.retrieve_topic_route_data(topic)
        except Exception as error:  # the client raises plain Exception
            reason = as_retryable(self._diagnose(topic, error, deadline))
            if isinstance(reason, NoRouteError):
                self._missing[topic] = (time.monotonic() + _MISSING_ROUTE_SECONDS, str(reason))
            raise reason from error
        self._known.add(topic)
        self.client.topics.add(topic)
        return route

    def _diagnose(self, topic: str, error: Exception, deadline: float) -> SendError:
        """Repeat a failed route lookup, and return the specific error."""
        where = f"topic {topic} at {self.connection.endpoints}"
        seconds = min(self.connection.timeout.total_seconds(), deadline - time.monotonic())
        if seconds <= 0:
            return NotAvailableError(f"{error} ({where})")
        try:
            query_route(self.connection, self.client, topic, seconds)
        except SEND_ERRORS as reason:
            return reason
        return NotAvailableError(f"{error} ({where}); the proxy has since recovered")


def query_route(connection: Connection, client: Any, topic: str, seconds: float) -> list[Any]:  # noqa: ANN401
    """Return a topic's protobuf queues, bypassing the client's cache, or raise a ``SendError``."""
    protocol = connection.library.protocol
    where = f"topic {topic} at {connection.endpoints}"
    request = protocol.QueryRouteRequest()
    endpoints = client.client_configuration.rpc_endpoints
    request.topic.name = topic
    request.topic.resource_namespace = connection.namespace
    request.endpoints.CopyFrom(endpoints.endpoints)
    try:
        response = client.rpc_client.query_topic_route_async(
            endpoints, request, metadata=client.sign(), timeout=seconds
        ).result(seconds)
    except FutureTimeoutError as error:
        raise NotAvailableError(f"no response ({where})") from error
    except Exception as error:  # gRPC's, or the client's
        found = failure(error, where)
        if isinstance(found, NotConfirmedError):
            found = NotAvailableError(str(found))
        raise found from error
    code = name_of(protocol, response.status.code)
    if code != OK:
        raise status_error(code, response.status.message, where)
    return list(response.message_queues)


def is_assigned_unordered(connection: Connection, client: Any, topic: str, group: str) -> bool:  # noqa: ANN401
    """Return whether the proxy assigns whole brokers to a group; false if it does not respond.

    From 5.1.2, it assigns single queues to a group that exists and is orderly.
    """
    request = connection.library.protocol.QueryAssignmentRequest()
    endpoints = client.client_configuration.rpc_endpoints
    request.topic.name = topic
    request.topic.resource_namespace = connection.namespace
    request.group.name = group
    request.group.resource_namespace = connection.namespace
    request.endpoints.CopyFrom(endpoints.endpoints)
    seconds = connection.timeout.total_seconds()
    try:
        response = client.rpc_client.query_assignment_async(
            endpoints, request, metadata=client.sign(), timeout=seconds
        ).result(seconds)
    except Exception as error:  # noqa: BLE001 - gRPC's, or the client's
        _logger.debug("cannot read the assignments of group %s: %s", group, error)
        return False
    return any(assignment.message_queue.id == _WHOLE_BROKER for assignment in response.assignments)


def _queues(route: Any) -> Iterable[Any]:  # noqa: ANN401 - the client ships no types
    queues: Iterable[Any] = route.message_queues
    return queues
