"""A consumer's position in a partition, which an application's database holds (ADR 0048).

A message source reads a partition only through an open cursor::

    request ──▶ pending ── the position is loaded and has no gap ──▶ open ──▶ closed

Either side can close it. The source then discards what it has buffered, and requests a new one.
"""

import threading
from collections.abc import Callable
from typing import Literal, Protocol

import attrs

type Start = Literal["now", "earliest"]


@attrs.frozen
class Position:
    """A place between two messages of a partition.

    Attributes:
        offset: The number of the next message. It grows with each message.
        last_id: Identifies the message before it, in the adapter's own format; empty if unknown.
        last_ms: That message's time in Unix milliseconds, if it is known.
    """

    offset: int
    last_id: str = ""
    last_ms: int | None = None


@attrs.define(eq=False)
class Cursor:
    """One source's progress in one partition, from the position that was loaded for it.

    Attributes:
        topic: The topic.
        partition: The adapter's name for the partition.
        on_close: Called when it is closed.
        position: The position after the last acknowledged message.
        epoch: That of the loaded position. It changes when an operator sets the position.
        stored_offset: An offset that the database is known to have reached.
        is_closed: Whether it can never be used again.
        checked: Set after the first attempt to open it, whether or not that succeeded.
    """

    topic: str
    partition: str
    on_close: Callable[[], None]
    position: Position = attrs.field(default=Position(0), init=False)
    epoch: int | None = attrs.field(default=None, init=False)
    stored_offset: int = attrs.field(default=0, init=False)
    is_closed: bool = attrs.field(default=False, init=False)
    checked: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    @property
    def is_open(self) -> bool:
        """Whether the partition may be read."""
        return self.epoch is not None and not self.is_closed

    def open(self, position: Position, epoch: int) -> None:
        """Let the source read from a stored position."""
        self.position = position
        self.stored_offset = position.offset
        self.epoch = epoch  # last, because the source's thread may be watching it

    def advance(self, position: Position) -> None:
        """Note that no message before a position is needed again."""
        if not self.is_closed:  # otherwise, their deliveries may have been discarded
            self.position = position

    def close(self) -> None:
        """End it. Idempotent and thread-safe."""
        self.is_closed = True
        self.on_close()


@attrs.frozen
class Checkpoint:
    """The position after a received message, and the cursor through which that was read."""

    cursor: Cursor
    position: Position


class ICursors(Protocol):
    """Provides the cursors of one consumer group."""

    def request(self, topic: str, partition: str) -> Cursor:
        """Return a pending cursor, which another thread opens. Thread-safe, and never blocks."""
