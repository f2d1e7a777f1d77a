"""Where the messages of a topic go: what the proxy says of the topic, asked once and kept.

The client keeps the answers, and asks again every 30 s. Where it has none it tells an unknown
topic and a dead proxy by the same text, so that the question is asked once more, to know.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import attrs

from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq_grpc.client import Connection
from pragmatic_ddd_rocketmq_grpc.errors import (
    OK,
    NoRouteError,
    NotAvailableError,
    NotConfirmedError,
    SendError,
    failure,
    name_of,
    refusal,
    without_blame,
)
from pragmatic_ddd_rocketmq_grpc.messages import queue_index

_logger = logging.getLogger(__name__)

_MISSING_ROUTE_SECONDS = 2.0  # the client logs an error for every failed lookup


@attrs.define(eq=False, kw_only=True)
class Routes:
    """The routes of one client.

    Attributes:
        connection: How it reaches the proxy.
        client: The client.
        health: Receives the brokers of each topic that is sent to.
    """

    connection: Connection
    client: Any
    health: ClusterHealth = attrs.field(factory=ClusterHealth)
    # By topic and proxy address: the broker name of each writable queue, in the proxy's order.
    _brokers: dict[tuple[str, Any], list[str]] = attrs.field(factory=dict, init=False)
    _missing: dict[str, tuple[float, str]] = attrs.field(factory=dict, init=False)
    _warned: set[str] = attrs.field(factory=set, init=False)
    _selectors: dict[str, tuple[object, Any]] = attrs.field(factory=dict, init=False)
    _known: set[str] = attrs.field(factory=set, init=False)

    def address(self, topic: str, message_group: str | None, *, deadline: float) -> Any:  # noqa: ANN401
        """Return where a message is sent; the client's own choice among several brokers.

        Args:
            topic: The message's topic.
            message_group: Its group, if it has one.
            deadline: Reading of the monotonic clock at which a question must be over.

        Raises:
            RefusedForNowError: There is no such topic, or it takes no messages.
            NotAvailableError: The proxy does not answer.
            NotConfirmedError: It does not say why.
        """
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

    def readable(self, topic: str) -> Mapping[str, Any]:
        """Return one queue for each broker that has messages of a topic, by the broker's name.

        Raises:
            RefusedForNowError: There is no such topic, or it may not be read.
            NotAvailableError: The proxy does not answer.
            NotConfirmedError: It does not say why.
        """
        found: dict[str, Any] = {}
        for queue in _queues(self._route(topic, math.inf)):
            if queue.is_readable() and queue.is_master_broker():
                found.setdefault(queue.message_queue0().broker.name, queue)
        if not found:
            raise NoRouteError(f"topic {topic}: no queue of it can be read")
        return found

    def _selector(self, topic: str, deadline: float) -> Any:  # noqa: ANN401 - the client ships no types
        route = self._route(topic, deadline)
        known = self._selectors.get(topic)
        if known is not None and known[0] is route:
            return known[1]
        queues = [each for each in _queues(route) if each.is_writable() and each.is_master_broker()]
        if not queues:
            raise NoRouteError(f"topic {topic}: no queue of it can be written to")
        self._record_brokers(topic, queues)
        selector = self.connection.library.queue_selector.producer_queue_selector(route)
        self._selectors[topic] = (route, selector)
        return selector

    def _record_brokers(self, topic: str, queues: Sequence[Any]) -> None:
        located = [(each.endpoints, each.message_queue0().broker.name) for each in queues]
        for address in {address for address, _ in located}:
            self._brokers[topic, address] = sorted(name for at, name in located if at == address)
        counts = Counter(sorted(name for _, name in located))
        self.health.add(counts)
        delay_only = {self.connection.library.protocol.MessageType.DELAY}
        needs_order = queues[0].accept_message_types != delay_only
        if len(counts) > 1 and needs_order and topic not in self._warned:
            self._warned.add(topic)
            _logger.warning(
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
            longest = self.connection.longest_question.total_seconds()
            if time.monotonic() + longest > deadline:
                raise NotAvailableError(f"no time left to ask for the route of topic {topic}")
        try:
            route = self.client.route_manager.retrieve_topic_route_data(topic)
        except Exception as error:  # the client has no other
            reason = without_blame(self._why(topic, error, deadline))
            if isinstance(reason, NoRouteError):
                self._missing[topic] = (time.monotonic() + _MISSING_ROUTE_SECONDS, str(reason))
            raise reason from error
        self._known.add(topic)
        self.client.topics.add(topic)
        return route

    def _why(self, topic: str, error: Exception, deadline: float) -> SendError:
        """Ask as the client did, and return what it does not tell."""
        protocol = self.connection.library.protocol
        where = f"topic {topic} at {self.connection.endpoints}"
        request = protocol.QueryRouteRequest()
        endpoints = self.client.client_configuration.rpc_endpoints
        request.topic.name = topic
        request.topic.resource_namespace = self.connection.namespace
        request.endpoints.CopyFrom(endpoints.endpoints)
        seconds = min(self.connection.timeout.total_seconds(), deadline - time.monotonic())
        if seconds <= 0:
            return NotAvailableError(f"{error} ({where})")
        try:
            future = self.client.rpc_client.query_topic_route_async(
                endpoints, request, metadata=self.client.sign(), timeout=seconds
            )
            status = future.result(seconds).status
        except FutureTimeoutError:
            return NotAvailableError(f"no answer ({where})")
        except Exception as reason:  # noqa: BLE001 - gRPC's, or the client's
            found = failure(reason, where)
            return NotAvailableError(str(found)) if isinstance(found, NotConfirmedError) else found
        code = name_of(protocol, status.code)
        if code == OK:
            return NotAvailableError(f"{error} ({where}); it answers again")
        return refusal(code, status.message, where)


def _queues(route: Any) -> Iterable[Any]:  # noqa: ANN401 - the client ships no types
    queues: Iterable[Any] = route.message_queues
    return queues
