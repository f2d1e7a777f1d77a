"""Keeps the relay working while a send is slow.

The relay's thread sends a batch itself and then records all its results at once. If the batch
takes too long, a backup thread takes over the relay's other duties: it records results as they
arrive, and claims and starts further batches. It never sends, so no handler can block it. The
relay's thread resumes when nothing is in flight, so the two never run a round at the same time.

A slow send is never cancelled or repeated. Its row stays claimed and blocks its own aggregate.

At most eight extra threads send meanwhile. The relay renews the lease of a slow send, and the first
renewal counts as an attempt. On a store with a single connection, the relay waits for the whole
batch instead, because a handler may be using that connection.
"""

import contextvars
import datetime as dt
import time
from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import StartTask, Task, WakeUp
from pragmatic_ddd.application.logs.log_fields import message_fields
from pragmatic_ddd.application.outbox.backoff import RelayErrors
from pragmatic_ddd.application.outbox.sending.ordered import SendStrategy, join
from pragmatic_ddd.application.outbox.sending.results import Batch, BatchResults, Sender
from pragmatic_ddd.application.outbox.sending.timeouts import watchdog
from pragmatic_ddd.ports.metrics import PublishPath
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Delivered, FailedTry

_logger = get_logger(__name__)


SLOW_BATCH_SECONDS = 0.5
# Threads that replace those whose send has exceeded the send timeout.
MAX_EXTRA_THREADS = 8
_TICK_SECONDS = 0.1


def log_slow_send(path: PublishPath, claimed: ClaimedMessage, timeout: dt.timedelta) -> None:
    """Report a send that has exceeded the send timeout."""
    message = claimed.message
    _logger.warning(
        "outbox %s: message %s (%s) of %s %s is still being sent after %g s "
        "(outbox.send-timeout); its aggregate and any others in its pipelined batch are waiting",
        path,
        message.message_id,
        message.event_type,
        message.aggregate_type,
        message.aggregate_id,
        timeout.total_seconds(),
        extra=message_fields(message, attempt=claimed.attempts + 1),
    )


def send_with_backup(
    strategy: SendStrategy,
    batch: Batch,
    after_seconds: float,
    new_backup: Callable[[], BackupRelay],
) -> BatchResults:
    """Send a batch, starting a backup thread if it is slow, and return the unwritten results."""
    started: list[tuple[BackupRelay, Task]] = []

    def start_backup() -> None:
        backup = new_backup()
        task = Task("outbox-relay-stand-in", lambda: backup.context.copy().run(backup.run))
        if task.begin(backup.start):
            started.append((backup, task))

    try:
        with watchdog().watching(after_seconds, start_backup):
            outcome = strategy.send_batch(batch)
        if not started:
            return outcome
        backup, task = started[0]
        backup.relay_returned()
        join(task, outcome)
    except BaseException:  # a second Ctrl-C: only one thread may use the store afterwards
        for backup, task in started:
            backup.abort()
            task.join()
        raise
    rest = BatchResults()
    rest.lost, rest.interrupt = backup.lost, outcome.interrupt
    return rest


@attrs.define(eq=False)
class _Seen:
    """How many results of a sender were collected, and which of its calls was reported."""

    counts: tuple[int, int, int, int] = (0, 0, 0, 0)
    reported: object = None


@attrs.define(kw_only=True, eq=False)
class BackupRelay:
    """Runs the relay from the moment that a batch is slow until nothing is in flight.

    Attributes:
        first: The batch that the relay's thread is sending.
        context: The context variables of the relay's thread, on which handlers may rely.
        strategy: Sends the batches.
        new_batch: Takes messages and their ``Batch.stopped``, and returns their batch.
        start: Runs a task in another thread.
        send_timeout: When a sender stops counting against the event manager's concurrency.
        lease: How long a claim lasts.
        record: Writes results, keeping any that it cannot write for its next call.
        claim: Returns the next messages and their ``Batch.stopped``. If ``None``, the backup thread
            claims nothing.
        after_claim: Takes the number of messages claimed, runs maintenance and returns the delay
            until the next claim.
        is_stopping: Whether the relay was asked to stop.
        wake_up: Signalled when something may be due.
        errors: Logs and counts errors.
        lost: Results that were rejected because another relay owns their rows.
    """

    first: Batch
    context: contextvars.Context
    strategy: SendStrategy
    new_batch: Callable[[list[ClaimedMessage], Callable[[], bool]], Batch]
    start: StartTask
    send_timeout: dt.timedelta
    lease: dt.timedelta
    record: Callable[[BatchResults], None]
    claim: Callable[[], tuple[list[ClaimedMessage], Callable[[], bool]]] | None
    after_claim: Callable[[int], dt.timedelta]
    is_stopping: Callable[[], bool]
    wake_up: WakeUp
    errors: RelayErrors
    lost: int = attrs.field(default=0, init=False)
    _batches: list[Batch] = attrs.field(factory=list, init=False)
    _seen: dict[Sender, _Seen] = attrs.field(factory=dict, init=False)
    # The latest claim of each row that has no result yet. The keys are message ids, because after
    # a failover, another message can get the row id of one that is still being sent.
    _claims: dict[str, ClaimedMessage] = attrs.field(factory=dict, init=False)
    # When to claim again each row whose send has outlasted its first lease.
    _renew_at: dict[str, float] = attrs.field(factory=dict, init=False)
    _claim_at: float = attrs.field(default=0.0, init=False)
    _has_relay_returned: bool = attrs.field(default=False, init=False)
    _is_aborted: bool = attrs.field(default=False, init=False)

    def run(self) -> None:
        """Work until the relay's thread has returned and nothing is in flight."""
        self._add(self.first)
        retry_at = 0.0
        while True:
            is_idle = self._has_relay_returned and not self._active() and not self._is_waiting()
            is_last = is_idle or self._is_aborted
            if is_last or time.monotonic() >= retry_at:
                try:
                    self._record(release_rest=is_idle)
                    self._claim_if_useful()
                    self.errors.reset()
                except BaseException as error:  # noqa: BLE001  # the thread's outermost frame
                    retry_at = time.monotonic() + self.errors.record(error).total_seconds()
            if is_last:
                return
            self._report_overdue()
            self._start_senders()
            if self.wake_up.sleep(_TICK_SECONDS):
                self._claim_at = 0.0

    def relay_returned(self) -> None:
        """Signal that the relay's thread has finished its share of the first batch."""
        self._has_relay_returned = True
        self.wake_up.notify()

    def abort(self) -> None:
        """End without waiting for sends in flight; their leases will expire."""
        self._is_aborted = True
        self.wake_up.notify()

    def _add(self, batch: Batch) -> None:
        self._batches.append(batch)
        for claim in batch.claimed:
            self._claims[claim.message.message_id] = claim
            self._renew_at.pop(claim.message.message_id, None)

    def _active(self) -> list[tuple[Batch, Sender]]:
        return [
            (batch, sender)
            for batch in self._batches
            for sender in batch.senders
            if not sender.is_done
        ]

    def _is_waiting(self) -> bool:
        return any(batch.waiting for batch in self._batches)

    def _is_overdue(self, sender: Sender) -> bool:
        return sender.call_seconds >= self.send_timeout.total_seconds()

    def _is_stopped(self) -> bool:
        return self._is_aborted or self.first.outcome.interrupt is not None or self.is_stopping()

    def _free_threads(self) -> int:
        active = self._active()
        overdue = sum(self._is_overdue(sender) for _, sender in active)
        return self.first.concurrency + min(overdue, MAX_EXTRA_THREADS) - len(active)

    def _record(self, *, release_rest: bool) -> None:
        results = BatchResults()
        for batch in list(self._batches):
            is_done = not batch.waiting and all(sender.is_done for sender in batch.senders)
            for sender in batch.senders:
                self._collect(sender, results)
            if is_done and batch is not self.first:
                self._batches.remove(batch)
                for sender in batch.senders:
                    del self._seen[sender]
        if release_rest:
            results.untried += self._claims.values()
        if results:
            self._claim_at = 0.0
        self.record(results)
        self.lost += results.lost

    def _collect(self, sender: Sender, into: BatchResults) -> None:
        seen, results = self._seen.setdefault(sender, _Seen()), sender.results
        # Confirmations last: no result is recorded before those of its predecessors.
        counts = len(results.untried), len(results.dead), len(results.failed), len(results.sent)
        untried, dead, failed, sent = map(slice, seen.counts, counts, strict=True)
        seen.counts = counts
        into.sent += self._with_latest_claims(results.sent[sent])
        into.failed += self._with_latest_claims(results.failed[failed])
        into.dead += self._with_latest_claims(results.dead[dead])
        into.untried += [
            self._claims.pop(claim.message.message_id, claim) for claim in results.untried[untried]
        ]

    def _with_latest_claims[ResultT: (Delivered, FailedTry)](
        self, results: Sequence[ResultT]
    ) -> list[ResultT]:
        return [
            attrs.evolve(
                result, claimed=self._claims.pop(result.claimed.message.message_id, result.claimed)
            )
            for result in results
        ]

    def _claim_if_useful(self) -> None:
        if self.claim is None or not self._may_claim():
            return
        self._release_for_renewal()
        claimed, stopped = self.claim()
        # A row whose lease expired while it was being sent here: the claim only renews the lease.
        busy = {
            claim.message.aggregate for claim in claimed if claim.message.message_id in self._claims
        }
        blocked = BatchResults()
        to_send = []
        for claim in claimed:
            if claim.message.message_id in self._claims:
                self._claims[claim.message.message_id] = claim
                self._renew_at[claim.message.message_id] = (
                    time.monotonic() + self.lease.total_seconds() / 2
                )
            elif claim.message.aggregate in busy:
                blocked.untried.append(claim)
            else:
                to_send.append(claim)
        if to_send:
            self._add(self.new_batch(to_send, lambda: stopped() or self._is_stopped()))
        self.record(blocked)
        delay = self.after_claim(len(claimed)).total_seconds()
        self._claim_at = min([time.monotonic() + delay, *self._renew_at.values()])

    def _release_for_renewal(self) -> None:
        """Release the rows of long sends, so that the claim that follows renews their leases.

        Each expiry counts an attempt, so one hung send would otherwise use them all. If another
        relay claims a row first, it sends a duplicate, as it would after an expiry.
        """
        released = BatchResults()
        for message_id, due_at in list(self._renew_at.items()):
            if time.monotonic() >= due_at:
                del self._renew_at[message_id]
                if message_id in self._claims:
                    released.untried.append(self._claims[message_id])
        self.record(released)

    def _may_claim(self) -> bool:
        now, active = time.monotonic(), self._active()
        if now < self._claim_at or self._is_stopped() or self._is_waiting():
            return False
        if any(
            batch.claimed[0].taken_over and not self._is_overdue(sender) for batch, sender in active
        ):
            return False  # a possible poison message: a crash must not affect other messages
        # Without a slow batch, the rest drains and the relay's thread resumes.
        is_slow = any(now - batch.started_at >= SLOW_BATCH_SECONDS for batch, _ in active)
        return is_slow and self._free_threads() > 0

    def _report_overdue(self) -> None:
        for _, sender in self._active():
            call, seen = sender.call, self._seen.setdefault(sender, _Seen())
            if call is not None and call is not seen.reported and self._is_overdue(sender):
                seen.reported = call
                if not self.strategy.classifier.health.is_unavailable:  # an outage is logged once
                    log_slow_send(PublishPath.RELAY, call[0], self.send_timeout)

    def _start_senders(self) -> None:
        for batch in self._batches:
            if self.claim is not None or self._has_relay_returned:
                for _ in range(min(self._free_threads(), len(batch.waiting))):
                    self._start_sender(batch)

    def _start_sender(self, batch: Batch) -> None:
        sender = batch.add_sender()

        def work() -> None:
            try:
                self.context.copy().run(self.strategy.work_on, batch, sender)
            finally:
                self.wake_up.notify()

        if not Task("outbox-relay-send", work).begin(self.start):
            batch.senders.remove(sender)
            if self._has_relay_returned and not self._active():
                batch.waiting.clear()  # released at the end; the relay's thread can send them
