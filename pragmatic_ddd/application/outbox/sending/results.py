"""The progress and results of a batch, which are collected in memory and written together."""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.application.metrics import record_metric, report_confirmed
from pragmatic_ddd.application.outbox.sending.own_work import NO_OWN_WORK, IOwnWork
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Delivered, FailedTry

_logger = get_logger(__name__)


def report_sent(metrics: IEventMetrics, recorded: Sequence[Delivered], path: PublishPath) -> None:
    """Count messages whose rows have been marked as sent."""
    for delivered in recorded:
        record_metric(metrics.published, delivered.claimed.message.event_type, path)
    report_confirmed(metrics, recorded, path)


@attrs.define(eq=False)
class BatchResults:
    """The results of claimed messages, each in exactly one list. ``add`` is thread-safe.

    Attributes:
        sent: Confirmed by the broker.
        untried: Not sent; to be released unchanged.
        failed: Failed; to be retried.
        dead: Failed permanently; to be dead-lettered.
        lost: The number of results rejected by fencing because their claim was lost. Set by
            ``write``.
        interrupt: A Ctrl-C received while sending, to be re-raised once the results are written.
    """

    sent: list[Delivered] = attrs.field(factory=list, init=False)
    untried: list[ClaimedMessage] = attrs.field(factory=list, init=False)
    failed: list[FailedTry] = attrs.field(factory=list, init=False)
    dead: list[FailedTry] = attrs.field(factory=list, init=False)
    lost: int = attrs.field(default=0, init=False)
    interrupt: KeyboardInterrupt | None = attrs.field(default=None, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __len__(self) -> int:
        return len(self.sent) + len(self.untried) + len(self.failed) + len(self.dead)

    def tried(self, lane: Sequence[ClaimedMessage]) -> int:
        """Return how many messages of a lane were confirmed or have failed."""
        sent = {confirmation.claimed.id for confirmation in self.sent}
        return sum(claim.id in sent for claim in lane) + self.has_failed(lane)

    def has_failed(self, lane: Sequence[ClaimedMessage]) -> bool:
        """Return whether a message of a lane has failed. A lane stops at its first failure."""
        failed = {failure.claimed.id for failure in (*self.failed, *self.dead)}
        return any(claim.id in failed for claim in lane)

    def missing(self, claimed: Sequence[ClaimedMessage]) -> list[ClaimedMessage]:
        """Return the messages that have no result yet."""
        known = {confirmation.claimed.id for confirmation in self.sent}
        known.update(failure.claimed.id for failure in (*self.failed, *self.dead))
        known.update(claim.id for claim in self.untried)
        return [claim for claim in claimed if claim.id not in known]

    @property
    def is_confirmed(self) -> bool:
        """Whether there are messages, all are confirmed, and no Ctrl-C is pending."""
        return bool(self.sent) and not (self.untried or self.failed or self.dead or self.interrupt)

    def add(self, other: BatchResults) -> None:
        """Merge other results into these."""
        with self._lock:
            self.sent += other.sent
            self.untried += other.untried
            self.failed += other.failed
            self.dead += other.dead
            self.interrupt = self.interrupt or other.interrupt

    def discard_unconfirmed(self, claimed: ClaimedMessage) -> bool:
        """Drop a message's unwritten failure or release, and return whether it had one."""
        count = len(self)
        self.untried = [message for message in self.untried if message is not claimed]
        self.failed = [failure for failure in self.failed if failure.claimed is not claimed]
        self.dead = [failure for failure in self.dead if failure.claimed is not claimed]
        return len(self) < count

    def write(
        self,
        store: IOutboxStore,
        metrics: IEventMetrics,
        path: PublishPath,
        own_work: IOwnWork = NO_OWN_WORK,
    ) -> None:
        """Write the results to the store with one call per list, emptying each list in turn.

        The order matters: successors are released before a dead letter blocks them. Further
        calls are made only if fencing rejects some, but not all, of the confirmations.

        Raises:
            OutboxStoreError: The unwritten results remain. Call ``write`` again, or let their
                leases expire.
        """
        if self.sent:
            accepted = own_work.mark_sent(store, self.sent)
            recorded = self._recorded(accepted, store)
            sent, self.sent = self.sent, []
            self._report_lost(accepted, sent, metrics, path)
            report_sent(metrics, recorded, path)
        if self.untried:
            accepted = store.release(self.untried)
            untried, self.untried = self.untried, []
            self._report_lost(accepted, untried, metrics, path)
        if self.failed:
            accepted = store.retry_later(self.failed)
            failed, self.failed = self.failed, []
            self._report_lost(accepted, failed, metrics, path)
        if self.dead:
            accepted = store.mark_failed(self.dead)
            dead, self.dead = self.dead, []
            self._report_lost(accepted, dead, metrics, path)
            for failure in dead:
                self._report_dead_letter(failure, metrics)

    def _recorded(self, accepted: int, store: IOutboxStore) -> list[Delivered]:
        """Return the confirmations that the store accepted, for the metrics.

        ``mark_sent`` returns only a count, but it is idempotent and can be repeated for each row.
        """
        if accepted in (0, len(self.sent)):
            return self.sent[:accepted]
        return [confirmation for confirmation in self.sent if store.mark_sent([confirmation])]

    def _report_lost(
        self,
        accepted: int,
        outcomes: list[Delivered] | list[ClaimedMessage] | list[FailedTry],
        metrics: IEventMetrics,
        path: PublishPath,
    ) -> None:
        lost = len(outcomes) - accepted
        if lost > 0:
            self.lost += lost
            record_metric(metrics.lease_lost, path, lost)
            _logger.warning(
                "%d of %d results were rejected because their lease had expired (%s)",
                lost,
                len(outcomes),
                path,
            )

    def _report_dead_letter(self, failed: FailedTry, metrics: IEventMetrics) -> None:
        message = failed.claimed.message
        record_metric(metrics.dead_lettered, message.event_type)
        _logger.error(
            "message %s (%s) of %s %s is FAILED after %d attempt(s) and blocks its aggregate "
            "until you replay or skip it: %s",
            message.message_id,
            message.event_type,
            message.aggregate_type,
            message.aggregate_id,
            failed.claimed.attempts + failed.counted,
            failed.error,
            extra=message_fields(message, attempt=failed.claimed.attempts + 1),
        )


@attrs.define(eq=False)
class Sender:
    """The progress of one sending thread, which only ever appends to ``results``.

    Attributes:
        results: Its results so far.
        call: The first message and the start time of its latest call to the event manager.
        is_done: Whether it will add no more results.
    """

    results: BatchResults = attrs.field(factory=BatchResults, init=False)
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
        claimed: All messages in the batch.
        waiting: The groups of messages that no sender has started on. A sender takes a whole
            group, and an aggregate is never split across groups.
        concurrency: The number of concurrent senders that the event manager supports.
        stopped: Returns whether sending must stop.
        is_pipelined: Whether a group may hold several aggregates.
        senders: Every thread that has worked on the batch.
        outcome: The results of ``send_batch``, complete when it returns.
        started_at: When the batch was created, by ``time.monotonic()``.
    """

    claimed: Sequence[ClaimedMessage]
    waiting: deque[list[ClaimedMessage]]
    concurrency: int
    stopped: Callable[[], bool]
    is_pipelined: bool = False
    senders: list[Sender] = attrs.field(factory=list, init=False)
    outcome: BatchResults = attrs.field(factory=BatchResults, init=False)
    started_at: float = attrs.field(factory=time.monotonic, init=False)

    def add_sender(self) -> Sender:
        """Register a sender. Call this before the sender takes any messages."""
        sender = Sender()
        self.senders.append(sender)
        return sender

    def take(self) -> list[ClaimedMessage] | None:
        """Remove and return the next waiting group, if there is one. Thread-safe."""
        try:
            return self.waiting.popleft()
        except IndexError:
            return None
