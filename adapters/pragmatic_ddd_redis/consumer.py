"""One stream as a message source for the consumer engine.

The source acquires the stream's lease, takes over its pending entries, and then reads the next
entries whenever the previous ones are acknowledged. After an error, it re-reads the pending ones.
For an application, it reads after the position in the database instead, and moves the group there.
"""

import contextlib
import datetime as dt
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.errors import SourceUnavailableError
from pragmatic_ddd.ports.consumer import Failure, ILanes, InboundMessage
from pragmatic_ddd.ports.positions import Checkpoint, Cursor, ICursors
from pragmatic_ddd_redis.dead_letter_writer import DeadLetterWriter
from pragmatic_ddd_redis.delayed_copies import DelayedCopies
from pragmatic_ddd_redis.errors import CommandError, NoReplyError, NotSentError, is_access_denied
from pragmatic_ddd_redis.messages import StreamEntry
from pragmatic_ddd_redis.reader import Abandoned, StreamReader

logger = get_logger(__name__)

_MAX_WAIT = dt.timedelta(milliseconds=500)
_CURSOR_POLL_SECONDS = 0.1


class AbandonedEntryError(Exception):
    """Several consumers stopped while handling this entry, so it may be crashing them."""


@contextlib.contextmanager
def server_errors() -> Iterator[None]:
    """Raise ``SourceUnavailableError`` for an error that Redis caused, and not an entry."""
    try:
        yield
    except (NotSentError, NoReplyError, CommandError) as error:
        raise SourceUnavailableError(str(error), is_denied=is_access_denied(error)) from error


@attrs.define(eq=False, kw_only=True)
class StreamSource:
    """Receives the entries of one stream while this consumer holds its lease.

    Attributes:
        reader: Reads the stream, and has its lease.
        topic: The topic that the stream belongs to.
        is_assigned: Returns whether the stream is currently assigned to this consumer.
        acquire_interval_seconds: The wait between attempts to acquire the lease.
        max_crashes: How many consumers may stop on one entry before it is dead-lettered.
        dead_letters: Writes dead letters.
        delayed: Moves delayed copies back to the stream, if a delay is configured.
        cursors: Provides the position, if an application's database holds it.
    """

    reader: StreamReader
    topic: str
    is_assigned: Callable[[], bool]
    acquire_interval_seconds: float
    max_crashes: int
    dead_letters: DeadLetterWriter
    delayed: DelayedCopies | None
    cursors: ICursors | None = None
    _cursor: Cursor | None = attrs.field(default=None, init=False)
    _lanes: ILanes[StreamEntry] = attrs.field(init=False, repr=False)
    _is_owner: bool = attrs.field(default=False, init=False)  # it has taken the stream over
    _is_handing_over: bool = attrs.field(default=False, init=False)
    _abandoned: Abandoned | None = attrs.field(default=None, init=False)

    @property
    def name(self) -> str:
        return f"Redis consumer of {self.reader.stream} in group {self.reader.group}"

    def open(self, lanes: ILanes[StreamEntry]) -> None:
        self._lanes = lanes

    def receive(self) -> None:
        if self._is_owner and not self._may_continue():
            self._is_owner, self._is_handing_over = False, True
            self._lanes.revoke()
        if self._cursor is not None and self._cursor.is_closed:
            self._cursor = None
            self._lanes.revoke()
        if not self._lanes.wait_until(self._is_drained, _MAX_WAIT.total_seconds()):
            return
        try:
            with server_errors():
                self._step()
        except BaseException:
            self.reader.rewind()
            raise

    def wake(self) -> None:
        """Do nothing: a blocked read ends within half a second."""

    def holds(self, message: InboundMessage[StreamEntry]) -> bool:
        del message
        return self._may_continue()

    def acknowledge(self, messages: Sequence[InboundMessage[StreamEntry]]) -> None:
        with server_errors():
            self.reader.acknowledge(*(message.raw for message in messages))

    def release(self, messages: Sequence[InboundMessage[StreamEntry]]) -> None:
        """Do nothing: the entries stay pending for the stream's next owner."""

    def dead_letter(self, message: InboundMessage[StreamEntry], failure: Failure) -> None:
        if not self.dead_letters.send(message.raw, failure, self.reader.lease):
            self.reader.lease.mark_lost()
            raise SourceUnavailableError("another consumer owns the stream")

    def close(self) -> None:
        """Release the lease. If a handler is still running, it is left to expire."""
        if not self._lanes.is_running(self.reader.stream):
            self._release_lease()

    def _may_continue(self) -> bool:
        return self.reader.lease.is_held and self.is_assigned()

    def _is_drained(self) -> bool:
        return self._lanes.is_open and not self._lanes.size(self.reader.stream)

    def _step(self) -> None:
        if self._is_owner:
            if self._wait_for_position():
                self._read()
        elif self._is_handing_over or not self.is_assigned():
            self._release_lease()
            self._pause()
        elif self.reader.lease.is_held or self.reader.lease.acquire():
            # In this order, because the group that a takeover creates would count as a position.
            if self._wait_for_position():
                self._abandoned = self.reader.take_over()
                self._is_owner = True
                logger.info("%s now owns the stream", self.name)
        else:
            self._pause()

    def _pause(self) -> None:
        self._lanes.wait_until(lambda: False, self.acquire_interval_seconds)

    def _wait_for_position(self) -> bool:
        """Return whether the stream may be read, after a short wait if it may not."""
        if self.cursors is None:
            return True
        if self._cursor is None:
            self._cursor = self.cursors.request(self.topic, self.reader.stream)
        if self._cursor.checked.wait(_MAX_WAIT.total_seconds()) and not self._cursor.is_open:
            self._lanes.wait_until(lambda: False, _CURSOR_POLL_SECONDS)
        return self._cursor.is_open

    def _read(self) -> None:
        until_due = None if self.delayed is None else self.delayed.move_due(self.reader.stream)
        timeout = _MAX_WAIT if until_due is None else min(_MAX_WAIT, until_due)
        if self._cursor is None:
            self._read_from_group(timeout)
        else:
            self._read_from_cursor(self._cursor, timeout)

    def _read_from_cursor(self, cursor: Cursor, timeout: dt.timedelta) -> None:
        entries = self.reader.read_after(cursor.position)
        if entries is None:  # the next cursor's check reports a gap
            cursor.close()
        elif not entries:
            self.reader.wait(timeout)
        else:
            self._lanes.add(
                [self._inbound(entry, Checkpoint(cursor, position)) for entry, position in entries]
            )

    def _read_from_group(self, timeout: dt.timedelta) -> None:
        entries = self.reader.read()
        if entries is None:  # the lease was lost
            return
        if not entries:
            self.reader.wait(timeout)
        elif entries[0].fields is None:
            logger.error("%s was deleted before group %s handled it", entries[0], self.reader.group)
            self.reader.acknowledge(entries[0])
        else:  # only pending entries can be deleted ones, and those are read again
            existing = itertools.takewhile(lambda entry: entry.fields is not None, entries)
            self._lanes.add([self._inbound(entry) for entry in existing])

    def _inbound(
        self, entry: StreamEntry, checkpoint: Checkpoint | None = None
    ) -> InboundMessage[StreamEntry]:
        return InboundMessage(
            raw=entry,
            key=f"{entry.stream}/{entry.id.decode()}",
            lane=entry.stream,
            description=str(entry),
            event_type=entry.event_type,
            read=functools.partial(entry.event, self.topic),
            as_foreign=functools.partial(entry.as_foreign, self.topic) if entry.fields else None,
            rejection=self._rejection(entry),
            checkpoint=checkpoint,
        )

    def _rejection(self, entry: StreamEntry) -> AbandonedEntryError | None:
        """Allow one extra stop, because a consumer may have stopped before calling the handler."""
        if self._abandoned is None or self._abandoned.entry_id != entry.id:
            return None
        if (crashes := self._abandoned.delivery_count - 1) <= self.max_crashes:
            return None
        return AbandonedEntryError(
            f"possible poison message: {crashes} consumers in group {self.reader.group} stopped "
            f"before acknowledging it"
        )

    def _release_lease(self) -> None:
        has_taken_over = self._is_owner or self._is_handing_over
        self._is_owner = self._is_handing_over = False
        if self._cursor is not None:
            self._cursor.close()
        try:
            if has_taken_over:
                self.reader.hand_over()
            self.reader.lease.release()
        except (NotSentError, NoReplyError) as error:
            self.reader.lease.mark_lost()
            logger.info("%s could not release its lease, which will expire: %s", self.name, error)
