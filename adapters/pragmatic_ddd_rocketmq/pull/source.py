"""The consumer engine's message source: it follows the routes, and runs a reader per broker.

The consumer is not ready while a topic is missing, a broker is unreachable or denies access, or a
queue cannot be read. It stays ready while it waits for another member's lock. Once the name servers
have forgotten a stopped broker, it warns and becomes ready again if its topics have other brokers.
"""

import datetime as dt
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.background.threads import start_thread
from pragmatic_ddd.application.health import ComponentHealth, least_healthy
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd.ports.positions import ICursors
from pragmatic_ddd_rocketmq.errors import RocketMqStartError
from pragmatic_ddd_rocketmq.messages import RETRY_PREFIX
from pragmatic_ddd_rocketmq.pull.allocation import new_member_id
from pragmatic_ddd_rocketmq.pull.broker_reader import BrokerReader
from pragmatic_ddd_rocketmq.pull.error_state import ErrorState
from pragmatic_ddd_rocketmq.pull.queue_reader import PulledMessage
from pragmatic_ddd_rocketmq.pull.session import Member
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError, UnknownTopicError
from pragmatic_ddd_rocketmq_remoting.events import ReceivedMessage
from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets
from pragmatic_ddd_rocketmq_remoting.routes import Route

_logger = get_logger(__name__)

CLOSE_TIMEOUT: Final = dt.timedelta(seconds=5)

_ROUTE_SECONDS = 10.0
_ROUTE_RETRY_SECONDS = 1.0
_RECEIVE_SECONDS = 0.5
_POLL_SECONDS = 0.005
_RISK = "a new group receives all earlier events there"


@attrs.define(eq=False, kw_only=True)
class PullSource:
    """One member of a consumer group; see ``IMessageSource``.

    Attributes:
        client: The connection settings.
        group: The consumer group.
        topics: The topics. They need not exist yet.
        write_dead_letter: Writes a dead letter, and returns when the broker has confirmed it.
        cursors: Provides the positions, if an application's database holds them.
    """

    client: Client
    group: str
    topics: Sequence[str]
    write_dead_letter: Callable[[ReceivedMessage, Failure], None]
    cursors: ICursors | None = None
    _member: Member = attrs.field(init=False)
    _lanes: ILanes[PulledMessage] = attrs.field(init=False, repr=False)
    _routes: dict[str, Route] = attrs.field(factory=dict, init=False)
    _route_states: dict[str, ErrorState] = attrs.field(factory=dict, init=False)
    _has_name_server: bool = attrs.field(default=False, init=False)
    _readers: dict[str, BrokerReader] = attrs.field(factory=dict, init=False)
    _is_closed: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        # The retry topic has messages only if a concurrent Java consumer has been in the group.
        topics = [*self.topics, RETRY_PREFIX + self.group]
        self._member = Member(id=new_member_id(topics), group=self.group, topics=topics)
        for topic in self.topics:
            self._route_states[topic] = ErrorState(self.group, f"look up topic {topic}")
        reset_in_child(self._abandon)

    @property
    def name(self) -> str:
        return f"consumer of {self.group}"

    def open(self, lanes: ILanes[PulledMessage]) -> None:
        """Join the group. An unreachable server or a missing topic is only logged.

        Raises:
            RocketMqStartError: Every broker denied access.
        """
        self._lanes = lanes
        self._look_up_routes()
        try:
            if self.cursors is None:
                self._store_initial_offsets()
            self._assign_brokers(may_have_restarted=False)
            self._wait_for_brokers()
            start_thread(f"{self.name}, routes", self._follow_routes)
        except BaseException:
            self.close()
            raise

    def receive(self) -> None:
        """Apply the latest routes. The brokers' threads add the messages."""
        if self._lanes.is_open:
            self._assign_brokers(may_have_restarted=True)
        self._lanes.wait_until(lambda: False, _RECEIVE_SECONDS)

    def wake(self) -> None:
        for reader in list(self._readers.values()):
            reader.wake()

    def holds(self, message: InboundMessage[PulledMessage]) -> bool:
        return message.raw.is_held

    def acknowledge(self, messages: Sequence[InboundMessage[PulledMessage]]) -> None:
        for message in messages:
            message.raw.acknowledge()

    def release(self, messages: Sequence[InboundMessage[PulledMessage]]) -> None:
        """Do nothing, because the committed offset has not passed them."""

    def dead_letter(self, message: InboundMessage[PulledMessage], failure: Failure) -> None:
        self.write_dead_letter(message.raw.message, failure)

    def close(self) -> None:
        self._is_closed.set()
        for reader in self._readers.values():
            reader.close()
        deadline = time.monotonic() + CLOSE_TIMEOUT.total_seconds()
        for reader in self._readers.values():
            while not reader.has_left and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)
        _logger.info("%s has stopped", self.name)

    def check_health(self) -> ComponentHealth:
        """Return the state, without a request. The detail is empty if all is well."""
        if any(topic not in self._routes for topic in self.topics):
            if not self._has_name_server:
                return ComponentHealth.not_ready("no name server can be used")
            return ComponentHealth.not_ready("a topic does not exist, or its broker is down")
        routes = [self._routes[topic] for topic in self.topics]
        if any(route.down for route in routes):
            return ComponentHealth.not_ready("a broker is unreachable")
        if not all(any(route.read_queues.values()) for route in routes):
            return ComponentHealth.not_ready("a topic has no readable queue")
        readers = list(self._readers.values())
        # This stays ready, because a rolling deploy stops the lock's holder only after that.
        awaited = sum(reader.awaited_queues for reader in readers)
        detail = f"waiting for {awaited} queue(s) that another member has locked" if awaited else ""
        states = [reader.check_health() for reader in readers]
        return least_healthy([ComponentHealth.ready(detail), *states])

    def _store_initial_offsets(self) -> None:
        for topic in sorted(set(self.topics) - self._routes.keys()):
            _logger.info("%s starts without a route for topic %s, so %s", self.name, topic, _RISK)
        topics = [topic for topic in self.topics if topic in self._routes]
        store_initial_offsets(self.client, self.group, topics, risk=_RISK)

    def _wait_for_brokers(self) -> None:
        deadline = time.monotonic() + self.client.timeout_seconds
        for reader in self._readers.values():
            reader.has_tried.wait(max(0.0, deadline - time.monotonic()))
        states = [reader.state for reader in self._readers.values()]
        if states and all(state.is_denied for state in states):
            raise RocketMqStartError(str(states[0]))

    def _follow_routes(self) -> None:
        """Run in a thread of its own, because a name server that hangs would delay a shutdown."""
        looked_up_at = time.monotonic()
        while not self._is_closed.wait(_ROUTE_RETRY_SECONDS):
            is_due = time.monotonic() >= looked_up_at + _ROUTE_SECONDS
            if is_due or not self.check_health().is_ready:
                try:
                    self._look_up_routes()
                except Exception:
                    _logger.exception("%s: unexpected error in a route lookup", self.name)
                looked_up_at = time.monotonic()

    def _look_up_routes(self) -> None:
        """Keep the last route after an error, so that consuming outlasts a name server outage."""
        for topic, state in self._route_states.items():
            expected = self._routes[topic].read_queues.keys() if topic in self._routes else ()
            try:
                self._routes[topic] = self.client.route(topic, expected=expected)
            except RemotingError as error:
                self._has_name_server = isinstance(error, UnknownTopicError)
                state.report(error)
            else:
                state.clear()
        if self._routes:
            retry_topic = RETRY_PREFIX + self.group
            with suppress(RemotingError):  # a broker creates it at the first heartbeat
                self._routes[retry_topic] = self.client.route(retry_topic)

    def _assign_brokers(self, *, may_have_restarted: bool) -> None:
        routes = self._routes.copy()
        queue_counts = {topic: route.read_queues for topic, route in routes.items()}
        # A route that could not be refreshed may have an old address, so the others override it.
        topics = [topic for topic in self.topics if topic in routes]
        topics.sort(key=lambda topic: not self._route_states[topic].error)
        brokers = {broker.name: broker for topic in topics for broker in routes[topic].masters}
        for name, reader in list(self._readers.items()):
            if reader.has_ended:
                del self._readers[name]
            elif name in brokers:
                reader.broker = brokers[name]
                reader.queue_counts = queue_counts
            elif reader.queue_counts:
                reader.queue_counts = {}
                _logger.warning(
                    "%s: %s has left the routes; its events wait until it returns",
                    self.name,
                    reader.broker,
                )
        for name in brokers.keys() - self._readers.keys():
            reader = BrokerReader(
                client=self.client,
                member=self._member,
                lanes=self._lanes,
                broker=brokers[name],
                queue_counts=queue_counts,
                may_have_restarted=may_have_restarted,
                cursors=self.cursors,
            )
            start_thread(f"{self.name}, broker {name}", reader.run)
            self._readers[name] = reader

    def _abandon(self) -> None:
        self.topics = ()  # so that no reader starts in the child
        for reader in self._readers.values():
            reader.abandon()
