"""Sends messages over the remoting protocol, without the native library.

::

    runs ──▶ one batch per queue ──▶ one connection and thread per broker ──▶ pipelined requests

A broker may reorder pipelined requests, so all that a call sends of one aggregate is in one batch.
A proxy reveals a topic's type only by rejecting a request, which is then repeated to match.

A call waits for its slowest broker. Once a broker has stalled a call, it therefore gets only one
message at a time, as a probe that continues in the background, while another broker is healthy.

It does not compress bodies. It sends no heartbeats, so ``mqadmin producerConnection`` omits it.
"""

import datetime as dt
import math
import os
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress

import attrs

from pragmatic_ddd.application.events.cluster_health import ClusterHealth
from pragmatic_ddd_rocketmq.batches import (
    MAX_BATCH_BYTES,
    USABLE_TOPIC_TYPES,
    Results,
    Run,
    SendBatch,
    offset_or_error,
)
from pragmatic_ddd_rocketmq.errors import (
    NoRouteError,
    NotConfirmedError,
    NotSentError,
    SendError,
    UnexpectedResponseError,
)
from pragmatic_ddd_rocketmq.messages import OutgoingMessage
from pragmatic_ddd_rocketmq.pool import ConnectionPool, in_background
from pragmatic_ddd_rocketmq.producer import FIRST_SEND_TIMEOUT, SendReceipt
from pragmatic_ddd_rocketmq.sender_routes import SenderRoutes
from pragmatic_ddd_rocketmq.topology import queue_of, unpinned_error, unread_queue_error
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, Response, request_ids
from pragmatic_ddd_rocketmq_remoting.routes import Broker, Route
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

_MAX_PIPELINED = 64  # a broker stops reading if too many of its responses are unread
_MIN_LOOKUP_SECONDS = 1.0
_ROUTE_ALLOWANCE_SECONDS = 0.9 * FIRST_SEND_TIMEOUT.total_seconds()
# A broker waits 3 s for its replica by default, which is also the default send timeout. With this
# margin, its response that names the replica still arrives.
_RESPONSE_MARGIN_SECONDS = 0.5
_POLL_SECONDS = 0.005
_STALL_SECONDS = 0.5  # a broker that takes this long to fail is stalled
_PROBE_WAIT_SECONDS = 0.2
_MAY_CONCERN_ONE_MESSAGE = (RejectedMessageError, UnexpectedResponseError)


@attrs.define(eq=False)
class _Session:
    """The connections, routes and in-flight calls of one process."""

    client: Client
    group: str
    pid: int = attrs.field(factory=os.getpid, init=False)
    in_flight: deque[None] = attrs.field(factory=deque, init=False)
    request_ids: Iterator[int] = attrs.field(factory=request_ids, init=False)
    topic_types: dict[str, str] = attrs.field(factory=dict, init=False)
    health: ClusterHealth = attrs.field(factory=ClusterHealth, init=False)
    stalled: dict[str, float] = attrs.field(factory=dict, init=False)  # when to probe each broker
    pool: ConnectionPool = attrs.field(init=False)
    routes: SenderRoutes = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.pool = ConnectionPool(self.client.tls)
        # A name server that does not respond must leave time for the others.
        share = self.client.timeout_seconds / len(self.client.name_servers.addresses)
        lookups = attrs.evolve(self.client, timeout_seconds=max(share, _MIN_LOOKUP_SECONDS))
        self.routes = SenderRoutes(lookups, self.health)

    def send(self, runs: Sequence[Sequence[OutgoingMessage]], started_at: float) -> list[Results]:
        timeout = self.client.timeout_seconds
        routes = self.routes.of({run[0].topic for run in runs}, started_at + timeout)
        deadline = timeout + min(
            time.monotonic() + _RESPONSE_MARGIN_SECONDS, started_at + _ROUTE_ALLOWANCE_SECONDS
        )
        results: list[Results] = [[] for _ in runs]
        targets: dict[tuple[str, str], _Exchange | NotSentError] = {}
        exchanges: dict[str, _Exchange] = {}
        for messages, own in zip(runs, results, strict=True):
            topic = messages[0].topic
            route = routes[topic]
            if isinstance(route, NotSentError):
                own.append(route)
                continue
            name, queue = queue_of(route, messages[0].sharding_key)
            error = unpinned_error(messages[0], route, self.client)
            if (error := error or unread_queue_error(topic, route, name, queue)) is not None:
                self.routes.refresh(topic)
                own.append(error)
                continue
            if (topic, name) not in targets:
                targets[topic, name] = self._exchange(exchanges, topic, route, name, deadline)
            exchange = targets[topic, name]
            if isinstance(exchange, NotSentError):
                own.append(exchange)
            else:
                exchange.add(topic, queue, Run.of(messages, own))
        # Concurrently, so that a broker that does not respond leaves time for the others.
        others = [in_background(exchange.run) for exchange in list(exchanges.values())[1:]]
        for first in list(exchanges.values())[:1]:
            first.run()
        for other in others:
            other.result()
        return results

    def _exchange(
        self,
        exchanges: dict[str, _Exchange],
        topic: str,
        route: Route,
        name: str,
        deadline: float,
    ) -> _Exchange | NotSentError:
        """Return the call's exchange with a broker, or the reason not to send it this topic."""
        broker = next(
            (master for master in route.masters if master.name == name and master.write_queues),
            None,
        )
        if broker is None:
            self.routes.refresh(topic)
            return self._unwritable(topic, route, name)
        if not self.health.allows_send(name, topic):
            return NoRouteError(f"not sent, because {broker} has not confirmed recent messages")
        return exchanges.setdefault(name, _Exchange(self, broker, deadline))

    def _unwritable(self, topic: str, route: Route, name: str) -> NotSentError:
        """Return the error for a broker that the route does not list as a writable master."""
        if not name:
            return NoRouteError(f"topic {topic} has no writable queue")
        if any(master.name == name for master in route.masters):
            return NoRouteError(f"topic {topic} is read-only on broker {name}")
        self.health.record_failure(name, topic)
        kind = NoRouteError if self.health.has_healthy_broker() else NotSentError
        return kind(
            f"broker {name} of topic {topic} is down; its events wait until its master returns or "
            f"a replica is promoted"
        )


@attrs.define(eq=False)
class _Exchange:
    """The requests of one call to one broker."""

    session: _Session
    broker: Broker
    deadline: float
    _waiting: deque[SendBatch] = attrs.field(factory=deque, init=False)
    _last: dict[tuple[str, int], SendBatch] = attrs.field(factory=dict, init=False)
    _in_flight: dict[int, SendBatch] = attrs.field(factory=dict, init=False)
    _failures: list[tuple[SendBatch, SendError]] = attrs.field(factory=list, init=False)
    _has_confirmed: bool = attrs.field(default=False, init=False)

    def add(self, topic: str, queue: int, run: Run) -> None:
        batch = self._last.get((topic, queue))
        if batch is None or not batch.accepts(run):
            batch = SendBatch(topic, queue, self.session.topic_types.get(topic))
            self._last[topic, queue] = batch
            self._waiting.append(batch)
        batch.add(run)

    def run(self) -> None:
        """Send the batches or a probe, and give each run its results by the deadline."""
        probe_at = self.session.stalled.get(self.broker.name)
        if probe_at is None or not self.session.health.has_healthy_broker():
            self.send()
            return
        runs = [run for batch in self._waiting for run in batch.runs]
        if time.monotonic() >= probe_at:
            self.session.stalled[self.broker.name] = self.deadline  # or when this probe ends
            runs[0].results.extend(self._probe())
        skipped = NoRouteError(f"{self.broker} has not confirmed recent messages in time")
        for run in runs:
            if not run.results:
                run.results.append(skipped)

    def send(self) -> None:
        """Send all batches, even to a stalled broker."""
        name, stalls_at = self.broker.name, time.monotonic() + _STALL_SECONDS
        interrupted: list[tuple[SendBatch, SendError]] = []
        try:
            self._send_all()
        except (OSError, ValueError) as error:
            reason = f"{self.broker}: {str(error) or 'no response in time'}"
            unknown = NotConfirmedError(f"no confirmation from {reason}")
            unsent = NotSentError(f"not sent to {reason}")
            interrupted += [(batch, unknown) for batch in self._in_flight.values()]
            interrupted += [(batch, unsent) for batch in self._waiting]
        is_late = time.monotonic() >= stalls_at
        # In this order, a broker that denies one topic but confirms another stays healthy.
        self._report(self._failures)
        if self._has_confirmed:
            self.session.health.record_confirmation(name)
        self._report(interrupted)
        has_failed = any(not isinstance(error, RejectedMessageError) for _, error in self._failures)
        if (interrupted or (has_failed and not self._has_confirmed)) and is_late:
            self.session.stalled[name] = -math.inf
        else:
            self.session.stalled.pop(name, None)

    def _probe(self) -> Results:
        """Send only the first message, and return its result if that arrives soon."""
        batch, probe = self._waiting[0], _Exchange(self.session, self.broker, self.deadline)
        first = attrs.evolve(batch.runs[0], entries=batch.runs[0].entries[:1], results=[])
        probe.add(batch.topic, batch.queue, first)

        def send() -> Results:
            try:
                probe.send()
            finally:
                self.session.in_flight.pop()
            return first.results

        self.session.in_flight.append(None)
        with suppress(TimeoutError):
            return in_background(send).result(_PROBE_WAIT_SECONDS)
        return []

    def _report(self, failures: Sequence[tuple[SendBatch, SendError]]) -> None:
        health, is_partial_outage = self.session.health, dict[str, bool]()
        for batch, failure in failures:
            if isinstance(failure, RejectedMessageError):
                batch.fail(failure)
                continue
            if batch.topic not in is_partial_outage:
                self.session.routes.refresh(batch.topic)
                is_partial_outage[batch.topic] = health.record_failure(
                    self.broker.name, batch.topic
                )
            is_partial = is_partial_outage[batch.topic] or (
                isinstance(failure, NotSentError) and health.has_healthy_broker()
            )
            batch.fail(NoRouteError(str(failure)) if is_partial else failure)

    def _send_all(self) -> None:
        connection = self.session.pool.take(self.broker.address, self.deadline)
        try:
            while self._waiting:
                connection.send(self._next_requests(), self.deadline)
                while self._in_flight:
                    self._record(connection.receive(self.deadline))
        except BaseException:
            connection.close()
            raise
        self.session.pool.release(self.broker.address, connection)

    def _next_requests(self) -> bytes:
        frames = bytearray()
        while self._waiting and len(self._in_flight) < _MAX_PIPELINED:
            batch = self._waiting.popleft()
            request_id = next(self.session.request_ids)
            self._in_flight[request_id] = batch
            fields, body = batch.request(self.session.group)
            frames += self.session.client.frame(
                self.broker, RequestCode.SEND_MESSAGE, fields, body, request_id
            )
            if len(frames) >= MAX_BATCH_BYTES:
                break
        return bytes(frames)

    def _record(self, response: Response) -> None:
        if response.request_id not in self._in_flight:
            raise ValueError("the response matches no request")
        batch = self._in_flight.pop(response.request_id)
        outcome = offset_or_error(response, self.broker)
        if isinstance(outcome, int):
            batch.confirm(outcome)
            self._has_confirmed = True
        elif (kind := response.topic_type) in USABLE_TOPIC_TYPES and kind != batch.topic_type:
            self.session.topic_types[batch.topic] = kind
            self._waiting += batch.for_topic_type(kind)
        elif isinstance(outcome, _MAY_CONCERN_ONE_MESSAGE) and not batch.is_single:
            self._waiting += batch.first_messages()  # the response does not say which one
        else:
            self._failures.append((batch, outcome))


@attrs.define(eq=False)
class BuiltinSender:
    """Sends messages with one attempt each. Thread-safe; a forked child connects anew.

    Attributes:
        client: The connection settings. A call takes at most its timeout plus one second.
        group: The producer group.
    """

    client: Client
    group: str
    _session: _Session = attrs.field(init=False, repr=False)
    _is_closed: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self._session = _Session(self.client, self.group)

    def send(self, message: OutgoingMessage) -> SendReceipt:
        """Send one message and wait for its confirmation, or raise a ``SendError``."""
        ((result,),) = self.send_runs([[message]], time.monotonic())
        if isinstance(result, SendReceipt):
            return result
        raise result

    def send_runs(
        self, runs: Sequence[Sequence[OutgoingMessage]], started_at: float
    ) -> list[Results]:
        """Return, for each run, the receipts of a prefix or the error of its first message.

        Args:
            runs: Each has one topic and one sharding key, and no message has a delay level.
            started_at: The ``time.monotonic`` from which the timeout counts.
        """
        session = self._own_session()
        session.in_flight.append(None)
        try:
            if self._is_closed:
                return [[NotSentError(f"producer of {self.group} is shut down")] for _ in runs]
            return session.send(runs, started_at)
        finally:
            session.in_flight.pop()

    def close(self, *, within: dt.timedelta) -> bool:
        """Reject new sends, and return whether in-flight ones finished in time. Idempotent."""
        self._is_closed = True
        session = self._own_session()
        deadline = time.monotonic() + within.total_seconds()
        while session.in_flight and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        session.pool.close()
        return not session.in_flight

    def _own_session(self) -> _Session:
        inherited = self._session
        if inherited.pid != os.getpid():
            self._session = _Session(self.client, self.group)
            inherited.pool.close()
        return self._session
