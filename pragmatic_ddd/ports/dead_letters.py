"""The dead letters of a consumer group, which are stored on the broker."""

import datetime as dt
from collections.abc import Callable, Collection, Generator, Mapping
from typing import Protocol

import attrs


@attrs.frozen(kw_only=True)
class ConsumerDeadLetter:
    """A message that a consumer group gave up on. Text that the message lacks is empty.

    Attributes:
        id: Identifies the dead letter in its queue. An event that fails again gets a new one.
        topic: The topic that the message came from.
        message_id: The event's id.
        event_type: The event's name.
        aggregate_type: The aggregate's name.
        aggregate_id: The aggregate's id.
        error: The last error.
        attempts: The number of attempts, if it was recorded.
        failed_at: When the consumer gave up, if it was recorded.
        headers: The CloudEvents attributes without a prefix, and the ``dead_letter_*`` headers.
        payload: The event's JSON, or the body of a message that is not an event.
        problem: Why it cannot be redriven, or ``None`` if it can.
    """

    id: str
    topic: str
    message_id: str
    event_type: str
    aggregate_type: str
    aggregate_id: str
    error: str
    attempts: int | None
    failed_at: dt.datetime | None
    headers: Mapping[str, str]
    payload: bytes
    problem: str | None


class IDeadLetterQueue(Protocol):
    """Reads and resolves the dead letters of one consumer group. Thread-safe.

    Each call opens and closes its own connections, covers the dead letters that existed when it
    began, and raises ``InfrastructureError`` if the broker fails.
    """

    @property
    def group(self) -> str:
        """The consumer group."""

    def exists(self) -> bool:
        """Return whether the broker has the queue. A missing one reads as empty."""

    def read(self) -> Generator[ConsumerDeadLetter]:
        """Yield the dead letters, each aggregate's in the order of failure, and remove none.

        Close the generator if you stop early.
        """

    def redrive(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        """Deliver dead letters again, to this group only and in order; return their number.

        An aggregate's events are sent by position if their times agree with it, and otherwise in
        the order of failure.

        A dead letter is removed after the broker has confirmed its copy, so an interruption can
        cause a duplicate but no loss. Unknown ids and those with a ``problem`` are ignored.
        ``on_progress`` receives the number removed since its previous call.
        """

    def discard(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        """Remove dead letters without delivering them, and return their number."""
