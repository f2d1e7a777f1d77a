"""Pulls the messages of one queue into its lane, and commits what has been acknowledged.

::

    waiting ── lock ──▶ locked ── read the offset ──▶ pulling ── leave ──▶ leaving
       ▲                   ▲◀────────── reset ───────────┤
       └────────── the lock or the connection is lost ───┘

After any doubt about the lock, reading restarts at the broker's offset. Another member may have
had the queue, or the broker may have lost its newest messages and reused their offsets.

For an application, it restarts at the position in the database instead, once that has been compared
with the queue. The broker's offset is then only a report, and a reset has no effect.
"""

import math
import time
from collections.abc import Callable
from typing import Final

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.ports.consumer import ILanes, InboundMessage
from pragmatic_ddd.ports.positions import Checkpoint, Cursor, ICursors
from pragmatic_ddd_rocketmq.messages import pulled, without_terminator
from pragmatic_ddd_rocketmq.pull.error_state import ErrorState
from pragmatic_ddd_rocketmq.pull.session import (
    LONG_POLL_SECONDS,
    GroupSession,
    RequestRejectedError,
    offset_in,
)
from pragmatic_ddd_rocketmq_remoting.events import QueueName, ReceivedMessage, inbound
from pragmatic_ddd_rocketmq_remoting.messages import StoredMessage, decode_messages
from pragmatic_ddd_rocketmq_remoting.positions import partition_name, position_after
from pragmatic_ddd_rocketmq_remoting.protocol import (
    NO_MESSAGES,
    RequestCode,
    Response,
    ResponseCode,
)
from pragmatic_ddd_rocketmq_remoting.queues import RESET_REMARK

_logger = get_logger(__name__)

COMMIT_SECONDS: Final = 0.5

_LOCK_TRUST_SECONDS = 30.0  # as in Java's client; the broker keeps a lock for 60 s
_RESET_CHECK_SECONDS = 5.0
_PULL_TIMEOUT_SECONDS = LONG_POLL_SECONDS + 15.0
_RETRY_SECONDS = 1.0
_FINAL_COMMIT_SECONDS = 3.0
_PREFETCH_MESSAGES = 256
_PREFETCH_BYTES = 1024 * 1024
_EXPIRY_REMARKS = frozenset(
    {"OFFSET_TOO_SMALL", "MESSAGE_WAS_REMOVING", "OFFSET_FOUND_NULL", "NO_MATCHED_MESSAGE"}
)


@attrs.define
class _Progress:
    """A count of messages and their bytes, and the offset that follows them."""

    offset: int
    messages: int = 0
    size_bytes: int = 0

    def add(self, message: ReceivedMessage) -> None:
        self.offset = message.queue_offset + 1
        self.size_bytes += len(message.body)
        self.messages += 1


@attrs.frozen(eq=False)
class _Position:
    """The progress since reading last started. A late acknowledgement changes only its own.

    It needs no lock: the broker's thread writes ``pulled``, and the lane's current handler thread
    writes ``acknowledged``.
    """

    pulled: _Progress
    acknowledged: _Progress

    @property
    def committable_offset(self) -> int:
        if self.acknowledged.messages == self.pulled.messages:
            return self.pulled.offset  # differs only after messages have expired
        return self.acknowledged.offset

    @property
    def is_full(self) -> bool:
        return (
            self.pulled.messages - self.acknowledged.messages >= _PREFETCH_MESSAGES
            or self.pulled.size_bytes - self.acknowledged.size_bytes >= _PREFETCH_BYTES
        )


@attrs.frozen(eq=False)
class PulledMessage:
    """A message in a lane. Handler threads use it."""

    message: ReceivedMessage
    _reader: QueueReader
    _position: _Position

    @property
    def is_held(self) -> bool:
        """Whether a handler may start."""
        return self._reader.position is self._position and self._reader.is_locked

    def acknowledge(self) -> None:
        """Let the next commit pass this message."""
        was_full = self._position.is_full
        self._position.acknowledged.add(self.message)
        if was_full and not self._position.is_full:
            self._reader.wake()


@attrs.define(eq=False, kw_only=True)
class QueueReader:
    """A queue that this member reads, waits for, or hands over. The broker's thread calls it.

    Attributes:
        group: The consumer group.
        queue: The queue, which is also the name of its lane.
        lanes: Receives the messages.
        wake: Wakes the broker's thread.
        cursors: Provides the position, if an application's database holds it.
        position: The progress, or ``None`` until the offset has been read under the lock.
        pull_id: The id of the open pull request, if any.
        is_leaving: Whether the queue is being handed over.
        lock_wait_since: Since when another member has held the lock, or ``None``.
        pull_state: Why messages cannot be pulled.
        offset_state: Why the offset cannot be read or committed.
    """

    group: str
    queue: QueueName
    lanes: ILanes[PulledMessage]
    wake: Callable[[], None]
    cursors: ICursors | None = None
    position: _Position | None = attrs.field(default=None, init=False)
    pull_id: int | None = attrs.field(default=None, init=False)
    is_leaving: bool = attrs.field(default=False, init=False)
    lock_wait_since: float | None = attrs.field(default=None, init=False)
    pull_state: ErrorState = attrs.field(init=False)
    offset_state: ErrorState = attrs.field(init=False)
    _cursor: Cursor | None = attrs.field(default=None, init=False)
    _locked_until: float = attrs.field(default=-math.inf, init=False)
    _pull_at: float = attrs.field(default=-math.inf, init=False)
    _synchronized_at: float = attrs.field(default=-math.inf, init=False)
    _stored_offset: int | None = attrs.field(default=None, init=False)
    _reset_offset: int | None = attrs.field(default=None, init=False)
    _final_commit_deadline: float = attrs.field(default=math.inf, init=False)
    _has_committed: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self.pull_state = ErrorState(self.group, f"read {self.queue}")
        self.offset_state = ErrorState(self.group, f"read or commit the offset of {self.queue}")

    @property
    def is_locked(self) -> bool:
        """Whether the lock was renewed recently enough to rely on it."""
        return time.monotonic() < self._locked_until

    @property
    def is_synchronization_due(self) -> bool:
        """Whether it is time to call ``synchronize``."""
        cursor = self._cursor
        if cursor is not None and (cursor.is_closed or (cursor.is_open and self.position is None)):
            return self.is_locked
        interval = _RESET_CHECK_SECONDS if self._is_committed else COMMIT_SECONDS
        return self.is_locked and time.monotonic() >= self._synchronized_at + interval

    @property
    def awaits_cursor(self) -> bool:
        """Whether its position is about to be loaded."""
        return self._cursor is not None and not self._cursor.checked.is_set()

    @property
    def _is_committed(self) -> bool:
        return (
            self._has_committed
            and self.position is not None
            and self.position.committable_offset == self._stored_offset
        )

    def record_lock(self, *, is_granted: bool, requested_at: float) -> None:
        """Record the response to a lock request."""
        if not is_granted or not self.is_locked:
            self.distrust_lock()
        if is_granted:
            self._locked_until = requested_at + _LOCK_TRUST_SECONDS
            self.lock_wait_since = None
        elif self.lock_wait_since is None:
            self.lock_wait_since = requested_at
            self.pull_state.clear()
            self.offset_state.clear()

    def distrust_lock(self) -> None:
        """Start no handler and commit nothing until the lock is granted again."""
        self._locked_until = -math.inf
        self._discard_position()

    def leave(self) -> None:
        """Start no further handler. A running one can still be acknowledged."""
        self.is_leaving = True
        self.lanes.revoke([self.queue])

    def finish(self, session: GroupSession) -> bool:
        """Make the last commit of a leaving queue, and return whether it may be unlocked."""
        if self.lanes.is_running(self.queue):
            return False
        if self._is_committed or not self.is_locked or (self.cursors and self.position is None):
            return True
        self.synchronize(session)
        if not self.offset_state.error:
            return True
        now = time.monotonic()
        self._final_commit_deadline = min(self._final_commit_deadline, now + _FINAL_COMMIT_SECONDS)
        if now < self._final_commit_deadline:
            return False
        _logger.warning("%s; its latest messages will be redelivered", str(self.offset_state))
        return True

    def reset(self, offset: int) -> None:
        """Continue at another offset, as soon as this member has the lock."""
        if self.cursors is not None:
            _logger.warning(
                "consumer of %s ignores the broker's reset of %s, because the database holds its "
                "position: use `pragmatic-ddd topics seek`",
                self.group,
                self.queue,
            )
            return
        self._reset_offset = offset
        self._discard_position()

    def synchronize(self, session: GroupSession) -> None:
        """Follow the broker's offset if it is new or was changed, and otherwise commit."""
        try:
            if self.cursors is None:
                self._follow_broker(session)
            else:
                self._follow_cursor(self.cursors, session)
        except RequestRejectedError as error:
            self.offset_state.report(error)
        else:
            self.offset_state.clear()
        self._synchronized_at = time.monotonic()

    def pull_if_due(self, session: GroupSession) -> None:
        """Send a pull request, unless one is open or the lane is full."""
        now = time.monotonic()
        if now < self._pull_at or self.position is None or self.position.is_full or self.is_leaving:
            return
        if self.pull_id is not None:
            self.pull_state.report(TimeoutError("no response to PULL_MESSAGE"))
        # After an error, ask for an immediate response, so that the recovery shows at once.
        waits = not self.pull_state.error
        self.pull_id = session.start_pull(self.queue, self.position.pulled.offset, waits=waits)
        self._pull_at = now + _PULL_TIMEOUT_SECONDS

    def check_topic(self, session: GroupSession, response: Response) -> None:
        """Discard an idle cursor if the new messages may be those of a recreated topic.

        A long poll outlasts the deletion of its topic, but the group's offset does not.
        """
        has_messages = response.code == ResponseCode.SUCCESS
        if has_messages and self._cursor is not None and self._is_committed:
            self.synchronize(session)

    def receive(self, response: Response) -> None:
        """Process the response to the open pull request. An invalid one changes no offset."""
        self.pull_id = None
        self._pull_at = -math.inf
        try:
            self._receive(response)
        except (RequestRejectedError, ValueError) as error:
            self.pull_state.report(error)
            self._pull_at = time.monotonic() + _RETRY_SECONDS
        else:
            self.pull_state.clear()

    def _discard_position(self) -> None:
        if self._cursor is not None:
            self._cursor.close()
            self._cursor = None
        if self.position is not None:
            self.position = None
            self.lanes.revoke([self.queue])
        self.pull_id = None
        self._pull_at = -math.inf
        self._synchronized_at = -math.inf

    def _follow_cursor(self, cursors: ICursors, session: GroupSession) -> None:
        if self._cursor is not None and self._cursor.is_closed:
            self._discard_position()
        if not self.is_locked:
            return
        if self._cursor is None:
            partition = partition_name(self.queue.broker, self.queue.number)
            self._cursor = cursors.request(self.queue.topic, partition)
        if self.position is None:
            if self._cursor.is_open:
                self._start_at(self._cursor.position.offset)
            return
        stored = session.stored_offset(self.queue)
        if self._has_committed and stored != self._stored_offset:
            self._discard_position()  # the topic may have been recreated
        else:
            self._commit(session, self._cursor.position.offset, stored)

    def _follow_broker(self, session: GroupSession) -> None:
        if self._reset_offset is not None and self.is_locked:
            session.commit(self.queue, self._reset_offset)
            self._log_reset(self._reset_offset)
            self._reset_offset = None
        # RocketMQ 5 announces a reset to only one pull request. That may be a former owner's, and
        # a full lane sends none, so the stored offset is checked as well.
        stored = session.stored_offset(self.queue)
        if self.position is None:
            # Startup stored an offset for every queue that it found, so one without is new.
            self._discard_position()
            self._start_at(stored or 0)
        elif stored is not None and stored != self._stored_offset:
            self._log_reset(stored)
            self._discard_position()
            self._start_at(stored)
        elif stored is None and self._has_committed:
            _logger.error(
                "consumer of %s: the broker no longer has the group's offset in %s, so the topic "
                "or the group was deleted; continuing at the first message",
                self.group,
                self.queue,
            )
            self._discard_position()
            self._start_at(0)
        elif self.is_locked:
            self._commit(session, self.position.committable_offset, stored)

    def _commit(self, session: GroupSession, offset: int, stored: int | None) -> None:
        # RocketMQ 4 can report a missing offset as 0, and rejects resets until it has one.
        if offset != stored or not self._has_committed:
            session.commit(self.queue, offset)
            self._stored_offset = offset
            self._has_committed = True

    def _start_at(self, offset: int) -> None:
        self._stored_offset = offset
        self._has_committed = False
        self.position = _Position(_Progress(offset), _Progress(offset))
        _logger.debug("consumer of %s reads %s from offset %d", self.group, self.queue, offset)

    def _log_reset(self, offset: int) -> None:
        _logger.warning("consumer of %s: %s was reset to offset %d", self.group, self.queue, offset)

    def _receive(self, response: Response) -> None:
        if response.code != ResponseCode.SUCCESS and response.code not in NO_MESSAGES:
            raise RequestRejectedError(RequestCode.PULL_MESSAGE, response)
        next_offset = offset_in(response, "nextBeginOffset")
        if response.code == ResponseCode.PULL_OFFSET_MOVED and response.remark == RESET_REMARK:
            is_applied = self.position is not None and self.position.pulled == _Progress(
                next_offset
            )
            if not is_applied:
                self.reset(next_offset)
        elif self.position is None or self.is_leaving:
            return
        elif response.code == ResponseCode.SUCCESS:
            offsets = range(self.position.pulled.offset, next_offset)
            self._add(self.position, _valid_messages(response.body, offsets))
        else:
            self._follow(self.position, response, next_offset)

    def _add(self, position: _Position, stored_messages: list[StoredMessage]) -> None:
        batch: list[InboundMessage[PulledMessage]] = []
        # Messages expire oldest first, so a hole after one that is still there is a compaction.
        is_just_checked = not position.pulled.messages and not self.pull_state.error
        for stored in stored_messages:
            if stored.offset > position.pulled.offset:
                if self._cursor is None:
                    self._skip_expired(position, stored.offset)
                elif not batch and not is_just_checked:
                    self._check_again(position)
                    return
            message = pulled(stored, self.queue)
            position.pulled.add(message)
            raw = PulledMessage(message, self, position)
            entry = inbound(without_terminator(message), raw, uncut=message)
            if entry.lane != self.queue:  # a message of the retry topic names its original topic
                entry = attrs.evolve(entry, lane=self.queue)
            if self._cursor is not None:
                checkpoint = Checkpoint(self._cursor, position_after(stored))
                entry = attrs.evolve(entry, checkpoint=checkpoint)
            batch.append(entry)
        self.lanes.add(batch)

    def _follow(self, position: _Position, response: Response, next_offset: int) -> None:
        """Process a response without messages."""
        offset = position.pulled.offset
        has_expired = next_offset > offset and response.remark in _EXPIRY_REMARKS
        is_beyond_end = next_offset < offset and response.code == ResponseCode.PULL_OFFSET_MOVED
        if self._cursor is not None and (has_expired or is_beyond_end):
            self._check_again(position)
        elif has_expired:
            self._skip_expired(position, next_offset)
        elif is_beyond_end:
            _logger.error(
                "consumer of %s: offset %d is beyond the end of %s, so the broker has lost "
                "messages or the topic was recreated. Continuing at offset %d; to receive what was "
                "published since, run `mqadmin resetOffsetByTime` with the time of that incident",
                self.group,
                offset,
                self.queue,
                next_offset,
            )
            self.reset(next_offset)
        elif next_offset != offset or response.code != ResponseCode.PULL_NOT_FOUND:
            raise ValueError(f"unexpected response at offset {offset} ({response.error})")

    def _check_again(self, position: _Position) -> None:
        """Have the next cursor's check report a gap, once the pulled messages are stored."""
        if position.acknowledged.messages == position.pulled.messages:
            self._discard_position()
        else:
            self._pull_at = time.monotonic() + _RETRY_SECONDS

    def _skip_expired(self, position: _Position, next_offset: int) -> None:
        _logger.error(
            "consumer of %s: %d message(s) of %s expired unread (offsets %d to %d); if the group "
            "needs them, resend them from their publisher and raise the broker's fileReservedTime",
            self.group,
            next_offset - position.pulled.offset,
            self.queue,
            position.pulled.offset,
            next_offset - 1,
        )
        position.pulled.offset = next_offset


def _valid_messages(records: bytes, offsets: range) -> list[StoredMessage]:
    """Decode a response's messages, or raise ``ValueError`` unless they ascend within offsets."""
    messages = []
    size_bytes = 0
    for message in decode_messages(records):
        if message.offset not in offsets:
            raise ValueError(f"expected an offset in {offsets}, got {message.offset}")
        offsets = range(message.offset + 1, offsets.stop)
        messages.append(message)
        size_bytes += len(message.body)
        if size_bytes >= _PREFETCH_BYTES:  # after decompression; the rest is pulled again
            break
    if not messages:
        raise ValueError("expected messages, got an empty response")
    return messages
