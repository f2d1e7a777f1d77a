"""The three steps of a relay round that handle a batch: claim, send and record.

``OutboxRelay._run_rounds`` calls them. It gains throughput by overlapping consecutive rounds:
``BatchPrefetcher`` claims the next batches during a send, and ``ResultWriter`` records a fully
confirmed batch in the background::

    batch 1   claim ── send ─── record
    batch 2            claim ── send ─── record
    batch 3                     claim ── send ─── record
"""

import contextvars
import datetime as dt
import functools
import time
from collections import deque
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import (
    ReusedThreads,
    StartTask,
    Task,
    WakeUp,
    start_task,
)
from pragmatic_ddd.application.inputs.arguments import offers
from pragmatic_ddd.application.outbox.backoff import RelayErrors
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.heartbeat import Heartbeat
from pragmatic_ddd.application.outbox.sending.failure_classification import BrokerHealth
from pragmatic_ddd.application.outbox.sending.ordered import SendStrategy
from pragmatic_ddd.application.outbox.sending.own_work import NO_OWN_WORK, IOwnWork
from pragmatic_ddd.application.outbox.sending.results import Batch, BatchResults
from pragmatic_ddd.application.outbox.sending.slow_sends import (
    SLOW_BATCH_SECONDS,
    BackupRelay,
    send_with_backup,
)
from pragmatic_ddd.application.outbox.store_internals import internals_of
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import IOutboxStore, ISingleConnectionStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage

_logger = get_logger(__name__)

_MAX_PREFETCH_DEPTH = 2  # a third adds no throughput
_FULL_BATCHES_TO_RAISE_DEPTH = 16
# Do not prefetch if sending the previous batch took more than this fraction of the lease.
_MAX_LEASE_FRACTION = 0.1
# Prefetch only one batch if sending takes this many times as long as claiming.
_SLOW_SEND_RATIO = 4

ClaimRows = Callable[[], list[ClaimedMessage]]


@attrs.frozen(kw_only=True)
class RelayRound:
    """The message counts of one relay round.

    Attributes:
        claimed: Messages claimed.
        sent: Messages confirmed by the broker.
        failed: Messages that failed and will be retried.
        dead: Messages dead-lettered (marked FAILED).
        untried: Messages released unchanged.
        lost: Results of any kind that were rejected because the relay had lost its claim.
        full: Whether the batch was full, in which case more messages are probably due.
    """

    claimed: int = 0
    sent: int = 0
    failed: int = 0
    dead: int = 0
    untried: int = 0
    lost: int = 0
    full: bool = False

    @classmethod
    def of(cls, outcome: BatchResults, *, full: bool) -> RelayRound:
        """Summarize the results of a batch. Call this before they are written."""
        return cls(
            claimed=len(outcome),
            sent=len(outcome.sent),
            failed=len(outcome.failed),
            dead=len(outcome.dead),
            untried=len(outcome.untried),
            full=full,
        )


@attrs.frozen(eq=False)
class ClaimedBatch:
    """The result of a round's first step.

    Attributes:
        messages: The messages that the relay now owns, in order within each aggregate.
        limit: How many it asked for.
        trip_count: ``BrokerHealth.trip_count`` before the claim, which reveals a later outage.
    """

    messages: list[ClaimedMessage]
    limit: int
    trip_count: int


@attrs.define(kw_only=True, eq=False)
class BatchSteps:
    """Claims, sends and records the batches of one relay. Not thread-safe.

    Attributes:
        store: The outbox store.
        strategy: Sends the batches.
        threads: The pool for background work. ``run_once`` and ``end`` stop its threads.
        heartbeat: Is notified of each claim and each batch.
        metrics: Counts results and errors.
        health: Limits the batch size during and after an outage.
        config: The outbox settings.
        is_stopping: Checked before each send. If true, the rest of the batch is released.
        after_round: Runs maintenance and returns the delay until the next round.
        wake_up: Signalled when messages may be due.
        monotonic: A monotonic clock, in seconds.
        writer: Writes the results.
        may_prefetch: Whether ``claim`` may start on the following batches.
    """

    store: IOutboxStore
    strategy: SendStrategy
    threads: ReusedThreads
    heartbeat: Heartbeat
    metrics: IEventMetrics
    health: BrokerHealth
    config: OutboxRelayConfig
    is_stopping: Callable[[], bool]
    after_round: Callable[[RelayRound], dt.timedelta]
    wake_up: WakeUp
    monotonic: Callable[[], float] = time.monotonic
    writer: ResultWriter = attrs.field(init=False)
    may_prefetch: bool = attrs.field(default=True, init=False)
    _prefetcher: BatchPrefetcher = attrs.field(init=False)
    _last_batch_took: float = attrs.field(default=0.0, init=False)
    _has_claimed_only_jobs: bool = attrs.field(default=False, init=False)
    _last_claim_took: float = attrs.field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        start = self.threads.start
        self.writer = ResultWriter(
            self.store,
            self.metrics,
            PublishPath.RELAY,
            start=start,
            own_work=self.strategy.own_work,
        )
        self._prefetcher = BatchPrefetcher(start=start)

    def claim(self) -> ClaimedBatch | None:
        """Take a prefetched batch or claim one, and start prefetching.

        All earlier results are written before a claim starts, except a fully confirmed batch.

        Returns:
            ``None`` if nothing is due, or if a broker outage allows no claim.

        Raises:
            OutboxStoreError: The database failed; results that could not be written are kept.
        """
        if self.writer.confirmed_token is None:
            self.writer.finish()
        trip_count = self.health.trip_count
        self._release_during_outage()
        claimed = self._take_prefetched()
        limit = self.config.batch_size
        if not claimed:
            claimed, limit = self._claim_now()
        if not claimed or not claimed[0].taken_over:  # a taken-over row is always claimed alone
            self._prefetcher.adjust_depth(len(claimed), limit)
        if not claimed:
            self.writer.finish()
            return None
        self._prepare_to_send(claimed)
        return ClaimedBatch(claimed, limit, trip_count)

    def send(
        self, claim: ClaimedBatch, *, may_claim: bool = True
    ) -> tuple[RelayRound, BatchResults]:
        """Send a batch and return its summary and its unwritten results.

        Args:
            claim: The messages.
            may_claim: Whether a backup thread may claim further batches if this one is slow.
        """
        started = self.monotonic()
        partition_failures = self.health.partition_failures
        batch = self._new_batch(claim.messages, self._stopped_since(claim.trip_count))
        unwritten = self._send_with_backup(batch, may_claim=may_claim)
        self._last_batch_took = self.monotonic() - started
        summary = RelayRound.of(batch.outcome, full=self._is_full(claim))
        if 0 < summary.failed <= self.health.partition_failures - partition_failures:
            self.health.batch_went_well(self.config.batch_size)  # ramp up despite a partial outage
        return summary, unwritten

    def record(self, results: BatchResults) -> None:
        """Write the results of a batch, in the background if ``ResultWriter`` finds that safe.

        Raises:
            OutboxStoreError: As for ``claim``.
            KeyboardInterrupt: Ctrl-C during sending; the results so far have been written.
        """
        self._write(results, self.writer.write_in_background)
        self._release_during_outage()

    def run_once(self) -> RelayRound:
        """Run the three steps without overlap, leaving no work in the background.

        Raises:
            OutboxStoreError: As for ``record``.
            KeyboardInterrupt: As for ``record``.
        """
        self.writer.finish()
        trip_count = self.health.trip_count
        claimed, limit = self._claim_now()
        if not claimed:
            return RelayRound()
        try:
            summary, results = self.send(ClaimedBatch(claimed, limit, trip_count), may_claim=False)
        finally:
            self.threads.end()
        self._write(results, self.writer.write)
        return attrs.evolve(summary, lost=results.lost)

    @property
    def has_prefetched(self) -> bool:
        """Whether the next batch has already been claimed."""
        return bool(self._prefetcher)

    def end(self) -> None:
        """Write the remaining results and release the prefetched batches.

        Raises:
            OutboxStoreError: The remaining rows stay claimed until their lease expires.
        """
        try:
            self.writer.finish()
        finally:
            try:
                self._release_prefetched()
            finally:
                self.threads.end()

    def _take_prefetched(self) -> list[ClaimedMessage]:
        try:
            return self._prefetcher.take()
        except Exception:
            self._release_prefetched()  # hold no claims while the relay backs off
            raise

    def _claim_now(self) -> tuple[list[ClaimedMessage], int]:
        """Claim a batch and return it with the size that was requested."""
        if jobs := self._claim_jobs_during_outage():
            return jobs, self.config.batch_size
        size = self.health.acquire_permits(self.config.batch_size)
        if not size:
            return [], size
        claimed: list[ClaimedMessage] = []
        try:
            claimed = self._claim_pending(size, self.writer.confirmed_token)
        finally:
            if not claimed:
                self.health.release_probe()
        return claimed, size

    def _claim_jobs_during_outage(self) -> list[ClaimedMessage]:
        """Claim the jobs that need no broker. They take turns with a probe that is due."""
        is_turn_of_probe = self._has_claimed_only_jobs and not self.health.probe_in
        self._has_claimed_only_jobs = False
        if not self.health.is_unavailable or is_turn_of_probe:
            return []
        internals = internals_of(self.store)
        names = self.strategy.own_work.local_job_names()
        if internals is None or not names:
            return []
        jobs = internals.claim_jobs(
            names,
            batch_size=self.config.batch_size,
            lease=self.config.lease,
            confirmed_token=self.writer.confirmed_token,
        )
        self._has_claimed_only_jobs = bool(jobs)
        return jobs

    def _claim_pending(self, size: int, confirmed_token: str | None) -> list[ClaimedMessage]:
        started = self.monotonic()
        try:
            claimed = self.store.claim_pending(
                batch_size=size, lease=self.config.lease, confirmed_token=confirmed_token
            )
        except Exception as error:
            self.heartbeat.claim_failed(error)
            raise
        self.heartbeat.claim_succeeded()
        self._last_claim_took = self.monotonic() - started
        return claimed

    def _prepare_to_send(self, claimed: list[ClaimedMessage]) -> None:
        """Isolate a taken-over message, or start prefetching. On error, mark the batch untried."""
        try:
            if claimed[0].taken_over:
                # It may have crashed its previous owner. Hold no other claims or unwritten results,
                # so that another crash affects only this message.
                self._release_prefetched()
                self.writer.finish()  # including a background write
            elif self.may_prefetch and self._should_prefetch(claimed):
                token = self.writer.confirmed_token
                self._prefetcher.begin(
                    lambda: self._claim_pending(self.config.batch_size, token),
                    one_only=self._is_send_bound(),
                )
        except BaseException:
            self.writer.unwritten.untried += claimed
            raise

    def _should_prefetch(self, claimed: list[ClaimedMessage]) -> bool:
        """Return whether to claim the next batch while this one is being sent.

        Prefetching does not help if this batch has many messages per aggregate, which suggests
        that no other aggregates are due, or if sending is so slow that leases could expire.
        """
        size = self.config.batch_size
        if len(claimed) < size or not self.store.settles_beside_claims:
            return False
        if self.health.is_unavailable or self.is_stopping():
            return False
        if self._last_batch_took > self.config.lease.total_seconds() * _MAX_LEASE_FRACTION:
            return False
        return 2 * len({row.message.aggregate for row in claimed}) > size

    def _is_send_bound(self) -> bool:
        """Return whether sending is so much slower than claiming that one prefetch is enough."""
        return self._last_batch_took > self._last_claim_took * _SLOW_SEND_RATIO

    def _new_batch(self, claimed: list[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        batch = self.strategy.batch_of(claimed, stopped)
        self.heartbeat.add_batch(batch)
        return batch

    def _stopped_since(self, trip_count: int) -> Callable[[], bool]:
        """Return a check for shutdown or a new outage. Read ``trip_count`` before claiming."""

        def stopped() -> bool:
            return self.is_stopping() or self.health.trip_count != trip_count

        return stopped

    def _send_with_backup(self, batch: Batch, *, may_claim: bool) -> BatchResults:
        """Send a batch, with a backup thread if it is slow, and return the unwritten results."""
        if offers(self.store, ISingleConnectionStore) and self.store.has_single_connection:
            # A backup thread would end the transaction of a running handler.
            return self.strategy.send_batch(batch)
        slow_after = self.config.send_timeout.total_seconds()
        if batch.concurrency > 1:
            slow_after = min(slow_after, SLOW_BATCH_SECONDS)
        elif not (may_claim or self.store.settles_beside_claims):
            # A custom store may have a single connection without declaring it.
            return self.strategy.send_batch(batch)
        context = contextvars.copy_context()
        backup = functools.partial(self._backup, batch, context, may_claim=may_claim)
        return send_with_backup(self.strategy, batch, slow_after, backup)

    def _backup(
        self, batch: Batch, context: contextvars.Context, *, may_claim: bool
    ) -> BackupRelay:
        return BackupRelay(
            first=batch,
            context=context,
            strategy=self.strategy,
            new_batch=self._new_batch,
            start=self.threads.start,
            send_timeout=self.config.send_timeout,
            lease=self.config.lease,
            record=lambda results: self._write(results, self.writer.write),
            claim=self._claim_for_backup if may_claim else None,
            after_claim=lambda count: self.after_round(RelayRound(claimed=count)),
            is_stopping=self.is_stopping,
            wake_up=self.wake_up,
            errors=RelayErrors(poll_interval=self.config.poll_interval, metrics=self.metrics),
        )

    def _claim_for_backup(self) -> tuple[list[ClaimedMessage], Callable[[], bool]]:
        stopped = self._stopped_since(self.health.trip_count)
        # Prefetched batches have aged, and predate the results that were recorded since.
        self._release_prefetched()
        return self._claim_now()[0], stopped

    def _write(self, results: BatchResults, write: Callable[[BatchResults], None]) -> None:
        is_confirmed = results.is_confirmed
        is_untried = 0 < len(results.untried) == len(results)
        write(results)
        if is_untried:
            self.health.release_probe()
        if is_confirmed:
            self.health.batch_went_well(self.config.batch_size)

    def _release_during_outage(self) -> None:
        """Release prefetched batches during an outage, when only probes may be sent."""
        if self.health.is_unavailable:
            self._release_prefetched()

    def _release_prefetched(self) -> None:
        self._prefetcher.take_all(self.writer.unwritten.untried)
        if self.writer.unwritten:
            self.writer.finish()

    def _is_full(self, claim: ClaimedBatch) -> bool:
        messages = claim.messages
        if len(messages) >= claim.limit or messages[0].taken_over:
            return True
        return sum(len(claimed.message.payload) for claimed in messages) >= self.config.batch_bytes


@attrs.define(eq=False)
class ResultWriter:
    """Writes the results of batches in order, keeping any it cannot write. Not thread-safe.

    A fully confirmed batch blocks no later message, so it can be written in the background while
    the next batch is claimed and sent. Any other batch is written immediately, so that no claim
    takes the successors of a failed message. A Ctrl-C during sending travels with the results, and
    is raised here once they are written.

    Attributes:
        store: The outbox store.
        metrics: Counts the results.
        path: Identifies the sending path in logs and metrics.
        start: Runs a write in another thread.
        own_work: Stores the deliveries of the confirmed messages.
        confirmed_token: The claim token of the batch being written in the background, if any.
        unwritten: Results that could not be written yet.
    """

    store: IOutboxStore
    metrics: IEventMetrics
    path: PublishPath
    start: StartTask = attrs.field(default=start_task)
    own_work: IOwnWork = NO_OWN_WORK
    confirmed_token: str | None = attrs.field(default=None, init=False)
    unwritten: BatchResults = attrs.field(factory=BatchResults, init=False)
    _task: Task | None = attrs.field(default=None, init=False)

    def write(self, outcome: BatchResults) -> None:
        """Write all earlier results and then these, in the calling thread.

        Raises:
            OutboxStoreError: The unwritten results are kept for the next call.
            KeyboardInterrupt: A Ctrl-C that was deferred during sending, even if the write failed.
        """
        try:
            self._finish_before(outcome)
            self._write(outcome)
        finally:
            if outcome.interrupt is not None:
                raise outcome.interrupt

    def write_in_background(self, outcome: BatchResults) -> None:
        """Write all earlier results and then these, in the background if that is safe.

        Raises:
            OutboxStoreError: As for ``write``.
            KeyboardInterrupt: As for ``write``.
        """
        if not (self.store.settles_beside_claims and outcome.is_confirmed):
            self.write(outcome)
            return
        self._finish_before(outcome)
        token = outcome.sent[0].claimed.claim_token
        task = self._task = Task("outbox-settle", lambda: self._write_or_log(outcome))
        try:
            has_begun = task.begin(self.start)
        except BaseException:  # Ctrl-C
            if task.is_cancelled:
                self.unwritten.add(outcome)
            raise
        if has_begun:
            self.confirmed_token = token
        else:
            self._write(outcome)

    def finish(self) -> None:
        """Wait for the background write, then retry any unwritten results once.

        Raises:
            OutboxStoreError: As for ``write``.
        """
        if self._task is not None:
            self._task.join()  # after Ctrl-C, the next call resumes waiting
            self._task = None
            self.confirmed_token = None
        unwritten, self.unwritten = self.unwritten, BatchResults()
        if unwritten:
            self._write(unwritten)

    def _finish_before(self, outcome: BatchResults) -> None:
        try:
            self.finish()
        except BaseException:
            self.unwritten.add(outcome)
            raise

    def _write(self, outcome: BatchResults) -> None:
        try:
            self._write_even_if_interrupted(outcome)
        except BaseException:
            self.unwritten.add(outcome)
            raise

    def _write_even_if_interrupted(self, outcome: BatchResults) -> None:
        try:
            outcome.write(self.store, self.metrics, self.path, self.own_work)
        except KeyboardInterrupt:  # retry now, because the process is probably about to exit
            outcome.write(self.store, self.metrics, self.path, self.own_work)
            raise

    def _write_or_log(self, outcome: BatchResults) -> None:
        try:
            outcome.write(self.store, self.metrics, self.path, self.own_work)
        except BaseException as error:  # the thread's outermost frame
            self.unwritten.add(outcome)
            if not isinstance(error, Exception):
                raise
            _logger.warning("results could not be written and will be retried: %s", error)


@attrs.define(eq=False)
class _Prefetch:
    """One claim that runs in a background thread."""

    start: StartTask = attrs.field(default=start_task)
    _task: Task | None = attrs.field(default=None, init=False)
    _claimed: list[ClaimedMessage] = attrs.field(factory=list, init=False)
    _error: BaseException | None = attrs.field(default=None, init=False)

    def begin(self, claim: ClaimRows) -> bool:
        """Start the claim and return whether a thread was available."""
        self._task = Task("outbox-claim-ahead", lambda: self._run(claim))
        return self._task.begin(self.start)

    def take(self) -> list[ClaimedMessage]:
        """Wait for the claim and return its messages, or an empty list if none was started.

        Raises:
            OutboxStoreError: The claim failed.
        """
        if self._task is None:
            return []
        self._task.join()  # after Ctrl-C, the next call resumes waiting
        self._task = None
        error, self._error = self._error, None
        claimed, self._claimed = self._claimed, []
        if error is not None:
            raise error
        return claimed

    def _run(self, claim: ClaimRows) -> None:
        try:
            self._claimed = claim()
        except BaseException as error:  # noqa: BLE001  # re-raised by take()
            self._error = error


@attrs.define(eq=False)
class BatchPrefetcher:
    """Claims the next batches while the current one is being sent. Not thread-safe.

    Prefetching cannot reorder messages. A claim skips every row behind a claimed one, so
    concurrent claims get different aggregates, just as the claims of two relays do.

    Two concurrent claims keep the database busy. But if the backlog has few aggregates, they
    return little and cost more than they save. The prefetch depth therefore adapts: a partial
    batch lowers it, a run of full batches raises it, and an empty outbox resets it to the maximum.

    Attributes:
        start: Runs a claim in another thread.
    """

    start: StartTask = attrs.field(default=start_task)
    _claims: deque[_Prefetch] = attrs.field(factory=deque, init=False)
    _depth: int = attrs.field(default=_MAX_PREFETCH_DEPTH, init=False)
    _full_in_a_row: int = attrs.field(default=0, init=False)

    def __bool__(self) -> bool:
        return bool(self._claims)

    def begin(self, claim: ClaimRows, *, one_only: bool = False) -> None:
        """Start claims until the number outstanding reaches the prefetch depth."""
        limit = min(1, self._depth) if one_only else self._depth
        while len(self._claims) < limit:
            prefetch = _Prefetch(self.start)
            self._claims.append(prefetch)  # append first, so that Ctrl-C cannot orphan the claim
            if not prefetch.begin(claim):
                self._claims.pop()  # no thread is available; the next round claims directly
                return

    def take(self) -> list[ClaimedMessage]:
        """Wait for the oldest claim that yields messages. Return an empty list if none does.

        Raises:
            OutboxStoreError: A claim failed. The remaining claims must still be taken.
        """
        while self._claims:
            try:
                claimed = self._claims[0].take()  # stays queued if Ctrl-C interrupts the wait
            except Exception:
                self._claims.popleft()
                raise
            self._claims.popleft()
            if claimed:
                return claimed
            self._lower_depth()
        return []

    def take_all(self, into: list[ClaimedMessage]) -> None:
        """Wait for all claims and append their messages to ``into``, skipping failed claims.

        After Ctrl-C, ``into`` holds the messages collected so far, and the remaining claims must
        still be taken.
        """
        while self._claims:
            try:
                into += self.take()
            except Exception as error:  # noqa: BLE001  # the other claims must still be released
                _logger.warning("a prefetch that was no longer needed failed: %s", error)

    def adjust_depth(self, claimed: int, size: int) -> None:
        """Adjust the depth after a claim for ``size`` messages returned ``claimed`` of them."""
        if not claimed:  # the next backlog may have different aggregates
            self._depth, self._full_in_a_row = _MAX_PREFETCH_DEPTH, 0
        elif claimed < size:
            self._lower_depth()
        elif self._depth < _MAX_PREFETCH_DEPTH:
            self._full_in_a_row += 1
            if self._full_in_a_row == _FULL_BATCHES_TO_RAISE_DEPTH:
                self._depth, self._full_in_a_row = self._depth + 1, 0

    def _lower_depth(self) -> None:
        self._depth, self._full_in_a_row = max(0, self._depth - 1), 0
