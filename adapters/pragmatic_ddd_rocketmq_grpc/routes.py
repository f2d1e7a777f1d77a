"""Where the messages of a topic go: what the proxy says of the topic, asked once and kept.

The client keeps the answers, and asks again every 30 s. Where it has none it tells an unknown
topic and a dead proxy by the same text, so that the question is asked once more, to know.
"""

import logging
import math
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import attrs

from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq_grpc.answers import OK, failure, name_of, refusal, without_blame
from pragmatic_ddd_rocketmq_grpc.connection import Connection
from pragmatic_ddd_rocketmq_grpc.errors import (
    NoRouteError,
    NotAvailableError,
    NotConfirmedError,
    SendError,
)

_logger = logging.getLogger(__name__)

_MISSING_ROUTE_SECONDS = 2.0  # the client logs an error for every failed lookup


@attrs.define(eq=False, kw_only=True)
class Routes:
    """The routes of one client.

    Attributes:
        connection: How it reaches the proxy.
        client: The client.
        health: Receives the broker of each topic that is sent to.
    """

    connection: Connection
    client: Any
    health: ClusterHealth = attrs.field(factory=ClusterHealth)
    _brokers: dict[str, list[str]] = attrs.field(factory=dict, init=False)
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
        self._warn_if_spread(topic)
        return selector.select_queue_by_hash_key(message_group).endpoints

    def broker(self, topic: str) -> str:
        """Return the name of a topic's broker, after ``address``.

        Several brokers count as one, because the proxy does not report which one it chose.
        """
        return ", ".join(self._brokers[topic])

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

    def _warn_if_spread(self, topic: str) -> None:
        """Warn once. A proxy hashes over the live brokers only, even for a pinned topic."""
        if len(self._brokers[topic]) > 1 and topic not in self._warned:
            self._warned.add(topic)
            _logger.warning(
                "topic %s spans several brokers (%s): if one stops, the proxy moves aggregates to "
                "other queues, even on a pinned topic, and their events can be consumed out of "
                "order. Keep the topic writable on one broker: stop publishing, let consumers "
                "catch up, delete the topic's pin if it has one, then run for each other broker: "
                "mqadmin updateTopic -n <name server> -b <broker address> -t %s -p 4",
                topic,
                self.broker(topic),
                topic,
            )

    def _selector(self, topic: str, deadline: float) -> Any:  # noqa: ANN401 - the client ships no types
        route = self._route(topic, deadline)
        known = self._selectors.get(topic)
        if known is not None and known[0] is route:
            return known[1]
        brokers = {
            queue.message_queue0().broker.name
            for queue in _queues(route)
            if queue.is_writable() and queue.is_master_broker()
        }
        if not brokers:
            raise NoRouteError(f"topic {topic}: no queue of it can be written to")
        self._brokers[topic] = sorted(brokers)
        self.health.add([self.broker(topic)])
        selector = self.connection.library.queue_selector.producer_queue_selector(route)
        self._selectors[topic] = (route, selector)
        return selector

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
