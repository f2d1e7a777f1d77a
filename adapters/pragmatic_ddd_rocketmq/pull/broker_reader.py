"""Consumes from one broker, in a thread of its own, so that its outage delays no other broker.

A proxy does not announce that a group's members have changed. Through one, a queue is handed over
at the next periodic rebalance, after about 5 s.
"""

import math
import threading
import time
from collections.abc import Mapping
from contextlib import closing

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.ports.consumer import ILanes
from pragmatic_ddd.ports.positions import ICursors
from pragmatic_ddd_rocketmq.messages import RETRY_PREFIX
from pragmatic_ddd_rocketmq.pull.allocation import allocated_queues
from pragmatic_ddd_rocketmq.pull.channel import Channel
from pragmatic_ddd_rocketmq.pull.error_state import ErrorState
from pragmatic_ddd_rocketmq.pull.queue_reader import COMMIT_SECONDS, PulledMessage, QueueReader
from pragmatic_ddd_rocketmq.pull.session import (
    GroupSession,
    Member,
    RequestRejectedError,
    parse_reset,
)
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.events import QueueName
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, Response, ResponseCode
from pragmatic_ddd_rocketmq_remoting.routes import Broker

_logger = get_logger(__name__)

_HEARTBEAT_SECONDS = 30.0
_REBALANCE_SECONDS = 5.0  # also renews the locks
_LOCK_POLL_SECONDS = 0.25  # the broker does not announce a released lock
_HANDLER_POLL_SECONDS = 0.05
_CURSOR_POLL_SECONDS = 0.05
_RECONNECT_SECONDS = 0.5
# A restarted broker has forgotten all locks. Their holders get this long to take them again.
_RELOCK_SECONDS = 5.0
_LONG_LOCK_WAIT_SECONDS = 10.0
_REMINDER_SECONDS = 60.0
_UNLOCK_BATCH_SIZE = 16


@attrs.define(eq=False, kw_only=True)
class BrokerReader:
    """Keeps this member's share of a broker's queues locked and read.

    Attributes:
        client: The connection settings.
        member: The consumer's identity.
        lanes: Receives the messages.
        broker: The broker's master. The source updates it.
        queue_counts: The number of readable queues, by topic and broker name. The source replaces
            it, and empties it when this broker has left the routes.
        may_have_restarted: Whether the broker may have just forgotten its locks.
        cursors: Provides the positions, if an application's database holds them.
        state: Why the broker cannot be used.
        has_tried: Set when the first attempt to join has succeeded or failed.
        has_ended: Whether ``run`` has returned.
    """

    client: Client
    member: Member
    lanes: ILanes[PulledMessage]
    broker: Broker
    queue_counts: Mapping[str, Mapping[str, int]]
    may_have_restarted: bool
    cursors: ICursors | None = None
    state: ErrorState = attrs.field(init=False)
    has_tried: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)
    has_ended: bool = attrs.field(default=False, init=False)
    _readers: dict[QueueName, QueueReader] = attrs.field(factory=dict, init=False, repr=False)
    _channel: Channel | None = attrs.field(default=None, init=False, repr=False)
    _joined_at: float | None = attrs.field(default=None, init=False)
    _heartbeat_at: float = attrs.field(default=-math.inf, init=False)
    _rebalance_at: float = attrs.field(default=-math.inf, init=False)
    _report_wait_at: float = attrs.field(default=-math.inf, init=False)
    _reported_queues: list[QueueName] = attrs.field(factory=list, init=False, repr=False)
    _is_closed: bool = attrs.field(default=False, init=False)
    _is_abandoned: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self.state = ErrorState(self.member.group, f"use {self.broker}")

    @property
    def has_left(self) -> bool:
        """Whether it has left the group, and keeps only the queues of running handlers."""
        queues = list(self._readers)
        waits_for_handlers = bool(queues) and all(map(self.lanes.is_running, queues))
        return self.has_ended or (self._joined_at is None and waits_for_handlers)

    @property
    def awaited_queues(self) -> int:
        """The number of this member's queues that another member has kept locked for a while."""
        threshold = time.monotonic() - _LONG_LOCK_WAIT_SECONDS
        wait_starts = [reader.lock_wait_since for reader in self._event_readers]
        return sum(since is not None and since <= threshold for since in wait_starts)

    @property
    def _event_readers(self) -> list[QueueReader]:
        """The readers without that of the retry topic, which users do not expect in reports."""
        readers = list(self._readers.values())
        return [reader for reader in readers if not reader.queue.topic.startswith(RETRY_PREFIX)]

    @property
    def _is_needed(self) -> bool:
        return self.lanes.is_open and bool(self.queue_counts) and not self._is_closed

    def check_health(self) -> ComponentHealth:
        """Return the state, without a request."""
        states = [self.state]
        for reader in list(self._readers.values()):
            states += [reader.pull_state, reader.offset_state]
        if any(state.is_denied for state in states):
            return ComponentHealth.not_ready("a broker denies access")
        if self.state.error or not self.has_tried.is_set():
            return ComponentHealth.not_ready("a broker is unreachable or rejects the group")
        if any(state.error for state in states):
            return ComponentHealth.not_ready("a queue cannot be read; see the log")
        return ComponentHealth.ready()

    def wake(self) -> None:
        """Interrupt the thread's wait for messages."""
        if (channel := self._channel) is not None:
            channel.wake()

    def close(self) -> None:
        """Leave the group, and stop renewing locks.

        The queue of a handler that has outlasted the shutdown is unlocked if that ends soon.
        Otherwise its lock expires as after a crash, so that a hung handler cannot block it forever.
        """
        self._is_closed = True
        self.wake()

    def abandon(self) -> None:
        """Close a forked child's copy of the connection, which would keep its parent a member."""
        self._is_abandoned = True  # a greenlet, unlike a thread, continues in the child
        if self._channel is not None:
            self._channel.close()

    def run(self) -> None:
        """Consume until the broker is no longer needed, and no handler of its queues runs."""
        while not self._is_abandoned:
            try:
                with closing(Channel(self.client, self.broker)) as channel:
                    self._channel = channel
                    self._consume(GroupSession(self.member, channel))
            except (OSError, ValueError, RequestRejectedError) as error:
                self.state.report(error)
            except Exception as error:
                _logger.exception("consumer of %s: unexpected error", self.member.group)
                self.state.report(error)
            self._forget_session()
            self.has_tried.set()
            has_handlers = any(map(self.lanes.is_running, self._readers))
            if self._is_closed or not (self._is_needed or has_handlers):
                break
            time.sleep(_RECONNECT_SECONDS)
        self.has_ended = True

    def _forget_session(self) -> None:
        for reader in self._readers.values():
            reader.distrust_lock()
        self.may_have_restarted = True
        self._channel = None
        self._joined_at = None
        self._rebalance_at = -math.inf

    def _consume(self, session: GroupSession) -> None:
        while session.channel.broker.address == self.broker.address:
            is_needed = self._is_needed
            must_leave = not is_needed and self._joined_at is not None
            if must_leave or time.monotonic() >= self._rebalance_at:
                self._rebalance(session, self._share(session) if is_needed else set())
            self._hand_over(session)
            for reader in self._readers.values():
                if reader.is_synchronization_due or must_leave:
                    reader.synchronize(session)
                    self._exchange(session, 0)  # many commits must not hold up the pulls
            if must_leave:  # after the handover, so that the others find the queues unlocked
                session.leave()
                self._joined_at = None
            self.state.clear()
            self.has_tried.set()
            if not is_needed and not any(reader.is_locked for reader in self._readers.values()):
                return
            self._exchange(session, self._wait_seconds() if is_needed == self._is_needed else 0)

    def _share(self, session: GroupSession) -> set[QueueName]:
        """Join or stay in the group, and return the queues that this member should read."""
        if self._joined_at is None or time.monotonic() >= self._heartbeat_at:
            session.send_heartbeat()
            self._heartbeat_at = time.monotonic() + _HEARTBEAT_SECONDS
        if self._joined_at is None:
            self._joined_at = time.monotonic()
        if time.monotonic() >= self._joined_at + _RELOCK_SECONDS:
            self.may_have_restarted = False
        members = session.members()
        if self.member.id not in members:
            raise ConnectionResetError("the broker does not list this consumer as a member")
        return {
            queue
            for topic, counts in self.queue_counts.items()
            for queue in allocated_queues(
                self.member.id, members, topic=topic, broker=self.broker.name, queue_counts=counts
            )
        }

    def _rebalance(self, session: GroupSession, share: set[QueueName]) -> None:
        """Start to leave the queues outside the share, and take or renew the locks of all."""
        for queue in self._readers.keys() - share:
            self._readers[queue].leave()
        if self._is_closed:
            readers = []
        elif self.may_have_restarted:
            readers = [
                reader for reader in self._readers.values() if reader.lock_wait_since is None
            ]
        else:
            for queue in sorted(share - self._readers.keys()):
                self._readers[queue] = QueueReader(
                    group=self.member.group,
                    queue=queue,
                    lanes=self.lanes,
                    wake=self.wake,
                    cursors=None if queue.topic.startswith(RETRY_PREFIX) else self.cursors,
                )
            readers = list(self._readers.values())
        requested_at = time.monotonic()
        granted = session.lock([reader.queue for reader in readers])
        for reader in readers:
            reader.record_lock(is_granted=reader.queue in granted, requested_at=requested_at)
        interval = _REBALANCE_SECONDS if share <= granted else _LOCK_POLL_SECONDS
        self._rebalance_at = requested_at + interval
        self._report_queues()
        self._report_lock_wait()

    def _report_queues(self) -> None:
        queues = sorted(reader.queue for reader in self._event_readers if reader.is_locked)
        if queues != self._reported_queues:
            self._reported_queues = queues
            names = ", ".join(f"{queue.topic}/{queue.number}" for queue in queues) or "no queue"
            _logger.info("consumer of %s holds %s on %s", self.member.group, names, self.broker)

    def _report_lock_wait(self) -> None:
        if time.monotonic() >= self._report_wait_at and (count := self.awaited_queues):
            self._report_wait_at = time.monotonic() + _REMINDER_SECONDS
            _logger.warning(
                "consumer of %s waits for %d queue(s) of %s that another member has locked. A "
                "member keeps a lock until its handler ends, or for 60 s after a crash",
                self.member.group,
                count,
                self.broker,
            )

    def _hand_over(self, session: GroupSession) -> None:
        """Commit and unlock the leaving queues whose handlers have ended."""
        leaving = [reader for reader in self._readers.values() if reader.is_leaving]
        # In parts, so that a process that exits meanwhile does not leave all queues locked.
        for start in range(0, len(leaving), _UNLOCK_BATCH_SIZE):
            part = leaving[start : start + _UNLOCK_BATCH_SIZE]
            queues = [reader.queue for reader in part if reader.finish(session)]
            session.unlock(queues)
            for queue in queues:
                self._readers.pop(queue).distrust_lock()
                self._rebalance_at = -math.inf  # it may be in the share again

    def _wait_seconds(self) -> float:
        if any(reader.is_leaving for reader in self._readers.values()):
            return _HANDLER_POLL_SECONDS
        if any(reader.awaits_cursor for reader in self._readers.values()):
            return _CURSOR_POLL_SECONDS
        return max(0.0, min(COMMIT_SECONDS, self._rebalance_at - time.monotonic()))

    def _exchange(self, session: GroupSession, wait_seconds: float) -> None:
        """Send the pull requests that are due, and process what the broker has sent."""
        for reader in self._readers.values():
            reader.pull_if_due(session)
        for frame in session.channel.poll(wait_seconds):
            if frame.request_id is None:
                self._serve(session, frame)
                continue
            for reader in self._readers.values():
                if reader.pull_id == frame.request_id:
                    reader.check_topic(session, frame)
                    reader.receive(frame)

    def _serve(self, session: GroupSession, request: Response) -> None:
        if request.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            self._rebalance_at = -math.inf
        elif request.code == RequestCode.RESET_CONSUMER_CLIENT_OFFSET:
            for queue, offset in parse_reset(request.body).items():
                if queue in self._readers:
                    self._readers[queue].reset(offset)
        elif request.code == RequestCode.GET_CONSUMER_RUNNING_INFO:
            offsets = {
                queue: reader.position.committable_offset
                for queue, reader in self._readers.items()
                if reader.position is not None
            }
            session.send_running_info(request, offsets)
        else:
            session.channel.respond(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
