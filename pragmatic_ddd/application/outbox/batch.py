"""The progress of sends, in a form that another thread can read while they are in flight."""

import time
from collections import deque
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd.application.outbox.settlement import Settlement
from pragmatic_ddd.ports.outbox_message import ClaimedMessage


@attrs.define(eq=False)
class Sender:
    """The progress of one sending thread, which only ever appends to ``results``.

    Attributes:
        results: Everything that it has finished.
        call: The (first) message of its latest call to the event manager, and when that began.
        is_done: Whether it will add no more results.
    """

    results: Settlement = attrs.field(factory=Settlement, init=False)
    call: tuple[ClaimedMessage, float] | None = attrs.field(default=None, init=False)
    is_done: bool = attrs.field(default=False, init=False)

    @property
    def call_seconds(self) -> float:
        """How long ago its latest call began."""
        return 0.0 if self.call is None else time.monotonic() - self.call[1]


@attrs.define(eq=False)
class Batch:
    """Claimed messages that the relay is sending.

    Attributes:
        claimed: All of them.
        waiting: What no sender has started on. One sender takes a whole item; no aggregate is in
            two items.
        concurrency: How many senders the event manager asks for.
        stopped: Whether no further message may be sent.
        senders: Every thread that has worked on it.
        outcome: The results of ``deliver_batch``, complete when that returns.
        started_at: Reading of ``time.monotonic()``.
    """

    claimed: Sequence[ClaimedMessage]
    waiting: deque[list[ClaimedMessage]]
    concurrency: int
    stopped: Callable[[], bool]
    senders: list[Sender] = attrs.field(factory=list, init=False)
    outcome: Settlement = attrs.field(factory=Settlement, init=False)
    started_at: float = attrs.field(factory=time.monotonic, init=False)

    def add_sender(self) -> Sender:
        """Register a sender, before it takes anything."""
        sender = Sender()
        self.senders.append(sender)
        return sender

    def take(self) -> list[ClaimedMessage] | None:
        """Remove and return the next waiting item, if there is one. Thread-safe."""
        try:
            return self.waiting.popleft()
        except IndexError:
            return None
