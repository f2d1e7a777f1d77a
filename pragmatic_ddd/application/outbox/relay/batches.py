"""The rounds of a relay: claim a batch, send it, write what became of it.

once()    claim ── send ── settle
next()    claim ── send ─┬─ settle         what the broker has confirmed is written beside the
                         └─ claim ── send  next claims, which may run beside a send, too

A relay's next batches, claimed while the present one is sent; how many, it learns.

full batches ──▶ one more at a time      one that is not full ──▶ one less
an empty outbox ──▶ as many as there may be

Two claims at once keep a database busy that would otherwise wait for this process in between.
They are as strange to each other as those of two relays. But where the backlog is of few
aggregates, what is in hand leaves nothing for them: then they come back with little or nothing,
and cost more than they save.
"""

import contextvars
import datetime as dt
import logging
import time
from collections import deque
from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox.backoff import RelayErrors
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.delivery.failure_classification import BrokerHealth
from pragmatic_ddd.application.outbox.delivery.results import Batch, Settlement
from pragmatic_ddd.application.outbox.delivery.sending import Delivery, join
from pragmatic_ddd.application.outbox.delivery.slow_sends import SLOW_BATCH_SECONDS, StandIn
from pragmatic_ddd.application.outbox.delivery.timeouts import watchdog
from pragmatic_ddd.application.threads import ReusedThreads, StartTask, Task, WakeUp, start_task
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage

_logger = logging.getLogger(__name__)


@attrs.frozen(kw_only=True)
class RelayRound:
    """What one round did.

    Attributes:
        claimed: Messages taken.
        sent: Confirmed by the broker.
        failed: Failed, to be tried again.
        dead: Ended FAILED.
        untried: Given back as they were.
        lost: Results of any kind that were refused, because another one owns the rows by now.
        full: Whether the batch was full, so that more is probably due.
    """

    claimed: int = 0
    sent: int = 0
    failed: int = 0
    dead: int = 0
    untried: int = 0
    lost: int = 0
    full: bool = False

    @classmethod
    def of(cls, outcome: Settlement, *, full: bool) -> "RelayRound":
        """Return what a batch has come to, before it is written."""
        return cls(
            claimed=len(outcome),
            sent=len(outcome.sent),
            failed=len(outcome.failed),
            dead=len(outcome.dead),
            untried=len(outcome.untried),
            full=full,
        )


Claim = Callable[[], list[ClaimedMessage]]


@attrs.define(eq=False)
class ClaimAhead:
    """Claims one batch at a time. For one thread.

    What it takes is of other aggregates than the batch that is being sent: a claim passes over
    whatever stands behind a row that somebody owns. So the two need not know of each other.

    Attributes:
        start: Has it done in another thread.
    """

    start: StartTask = attrs.field(default=start_task)
    _task: Task | None = attrs.field(default=None, init=False)
    _claimed: list[ClaimedMessage] = attrs.field(factory=list, init=False)
    _error: BaseException | None = attrs.field(default=None, init=False)

    def begin(self, claim: Claim) -> bool:
        """Begin a claim, once the one before is taken; return whether there was a thread for it."""
        self._task = Task("outbox-claim-ahead", lambda: self._run(claim))
        return self._task.begin(self.start)

    def take(self) -> list[ClaimedMessage]:
        """Wait for the claim that was begun, and return its messages; none if none was begun.

        Raises:
            OutboxStoreError: The claim has failed.
        """
        if self._task is None:
            return []
        self._task.join()  # Ctrl-C ends this wait: then the next call waits
        self._task = None
        error, self._error = self._error, None
        claimed, self._claimed = self._claimed, []
        if error is not None:
            raise error
        return claimed

    def _run(self, claim: Claim) -> None:
        try:
            self._claimed = claim()
        except BaseException as error:  # noqa: BLE001  # raised where it is taken
            self._error = error


_MOST = 2  # a third wins nothing more
_FULL_BEFORE_ONE_MORE = 16


@attrs.define(eq=False)
class BatchPrefetcher:
    """Claims batches, and hands them out one after the other. For one thread.

    Attributes:
        start: Has them done in other threads.
    """

    start: StartTask = attrs.field(default=start_task)
    _claims: deque[ClaimAhead] = attrs.field(factory=deque, init=False)
    _most: int = attrs.field(default=_MOST, init=False)
    _full_in_a_row: int = attrs.field(default=0, init=False)

    def begin(self, claim: Claim, *, one_only: bool = False) -> None:
        """Begin as many claims as are worth it; those that are under way count."""
        most = min(1, self._most) if one_only else self._most
        while len(self._claims) < most:
            one = ClaimAhead(self.start)
            self._claims.append(one)  # first: what begins is taken, even after Ctrl-C
            if not one.begin(claim):
                self._claims.pop()  # no thread is to be had: the next round claims for itself
                return

    def take(self) -> list[ClaimedMessage]:
        """Wait for the claim that was begun first, and return its messages.

        Where it has brought none, the next one is waited for; none at all if none was begun.

        Raises:
            OutboxStoreError: The claim has failed. The others are still to be taken.
        """
        while self._claims:
            try:
                claimed = self._claims[0].take()  # Ctrl-C: the next call waits for it again
            except Exception:
                self._claims.popleft()
                raise
            self._claims.popleft()
            if claimed:
                return claimed
            self._note_not_full()
        return []

    def take_all(self, into: list[ClaimedMessage]) -> None:
        """Wait for all claims, and add their messages to a list; one that has failed has none.

        Where Ctrl-C ends the wait, those that were taken are in the list, and the others are
        still to be taken.
        """
        while self._claims:
            try:
                into += self.take()
            except Exception as error:  # noqa: BLE001  # the others' are to be given back
                _logger.warning("a claim has failed, of which nothing was needed: %s", error)

    def learn_from(self, claimed: int, size: int) -> None:
        """Note how many messages a claim has brought, of how many it might have."""
        if not claimed:  # whatever comes next is another backlog
            self._most, self._full_in_a_row = _MOST, 0
        elif claimed < size:
            self._note_not_full()
        elif self._most < _MOST:
            self._full_in_a_row += 1
            if self._full_in_a_row == _FULL_BEFORE_ONE_MORE:
                self._most, self._full_in_a_row = self._most + 1, 0

    def _note_not_full(self) -> None:
        self._most, self._full_in_a_row = max(0, self._most - 1), 0


@attrs.define(eq=False)
class Settling:
    """Writes one batch after the other, in order. For one thread; it holds what is not written.

    A batch whose every message was confirmed holds back nothing: it may be written in a thread
    of its own, while the next batch is claimed and sent. Any other is written at once, so that
    no claim takes what waits behind a message that has failed.

    Attributes:
        store: Where results go.
        metrics: What is counted.
        path: Who has sent.
        start: Has it done in another thread.
        confirmed_token: The claim token of the batch that is being written beside, if any.
        left: What could not be written yet.
    """

    store: IOutboxStore
    metrics: IEventMetrics
    path: PublishPath
    start: StartTask = attrs.field(default=start_task)
    confirmed_token: str | None = attrs.field(default=None, init=False)
    left: Settlement = attrs.field(factory=Settlement, init=False)
    _task: Task | None = attrs.field(default=None, init=False)

    def write(self, outcome: Settlement) -> None:
        """Write it before returning.

        Raises:
            OutboxStoreError: What could not be written is written by the next call.
        """
        self._write_left_before(outcome)
        self._write(outcome)

    def write_beside(self, outcome: Settlement) -> None:
        """Begin to write it, once all others are written.

        Raises:
            OutboxStoreError: As for ``write``, about the others.
        """
        if not (self.store.settles_beside_claims and outcome.is_confirmed):
            self.write(outcome)
            return
        self._write_left_before(outcome)
        token = outcome.sent[0].claimed.claim_token
        task = self._task = Task("outbox-settle", lambda: self._write_quietly(outcome))
        try:
            has_begun = task.begin(self.start)
        except BaseException:  # Ctrl-C
            if task.is_called_off:
                self.left.add(outcome)
            raise
        if has_begun:
            self.confirmed_token = token
        else:
            self._write(outcome)

    def finish(self) -> None:
        """Wait until everything is written; what could not be is tried once more.

        Raises:
            OutboxStoreError: As for ``write``.
        """
        if self._task is not None:
            self._task.join()  # Ctrl-C ends this wait: then the next call waits
            self._task = None
            self.confirmed_token = None
        left, self.left = self.left, Settlement()
        if left:
            self._write(left)

    def _write_left_before(self, outcome: Settlement) -> None:
        try:
            self.finish()
        except BaseException:
            self.left.add(outcome)
            raise

    def _write(self, outcome: Settlement) -> None:
        try:
            self._write_even_if_interrupted(outcome)
        except BaseException:
            self.left.add(outcome)
            raise

    def _write_even_if_interrupted(self, outcome: Settlement) -> None:
        try:
            outcome.write(self.store, self.metrics, self.path)
        except KeyboardInterrupt:  # once more: who pressed Ctrl-C may well end the process now
            outcome.write(self.store, self.metrics, self.path)
            raise

    def _write_quietly(self, outcome: Settlement) -> None:
        try:
            outcome.write(self.store, self.metrics, self.path)
        except BaseException as error:  # the thread's outermost frame
            self.left.add(outcome)
            if not isinstance(error, Exception):
                raise
            _logger.warning("results could not be written, which is tried once more: %s", error)


# A batch that took longer has none claimed beside it.
_SHARE_OF_LEASE = 0.1
_CLAIMS_PER_BATCH = 4


@attrs.define(kw_only=True, eq=False)
class RelayRounds:
    """Does one round after the other, for one thread.

    Attributes:
        store: The outbox.
        delivery: Sends.
        threads: Do what is done beside the caller's thread, and end with ``once`` and ``end``.
        metrics: What is counted.
        health: How much may be sent.
        config: Batch size and lease.
        is_stopping: Asked before each send: whether the rest of the batch is to be given back.
        after_round: Does maintenance, and returns the delay until the next round.
        wake_up: Signalled when something may be due.
        monotonic: In seconds.
        settling: Writes the results.
    """

    store: IOutboxStore
    delivery: Delivery
    threads: ReusedThreads
    metrics: IEventMetrics
    health: BrokerHealth
    config: OutboxRelayConfig
    is_stopping: Callable[[], bool]
    after_round: Callable[[RelayRound], dt.timedelta]
    wake_up: WakeUp
    monotonic: Callable[[], float] = time.monotonic
    settling: Settling = attrs.field(init=False)
    _ahead: BatchPrefetcher = attrs.field(init=False)
    _last_batch_took: float = attrs.field(default=0.0, init=False)
    _last_claim_took: float = attrs.field(default=0.0, init=False)

    def __attrs_post_init__(self) -> None:
        start = self.threads.start
        self.settling = Settling(self.store, self.metrics, PublishPath.RELAY, start=start)
        self._ahead = BatchPrefetcher(start=start)

    def once(self) -> RelayRound:
        """Do a round of which nothing is left to be done.

        Raises:
            OutboxStoreError: The database failed; results that could not be written are kept.
            KeyboardInterrupt: Ctrl-C while messages were sent; what is known has been written.
        """
        self.settling.finish()
        setbacks = self.health.setbacks
        claimed, size = self._claim()
        if not claimed:
            return RelayRound()
        try:
            done, outcome = self._send(claimed, size, setbacks, may_claim=False)
        finally:
            self.threads.end()
        self._settle(outcome, self.settling.write)
        return attrs.evolve(done, lost=outcome.lost)

    def next(self) -> RelayRound:
        """Do a round, and leave to the next what may as well be done beside it.

        Nothing is claimed before everything is written, but what the broker has confirmed.

        Raises:
            OutboxStoreError: As for ``once``.
            KeyboardInterrupt: As for ``once``.
        """
        if self.settling.confirmed_token is None:
            self.settling.finish()
        setbacks = self.health.setbacks
        self._give_back_in_an_outage()
        claimed, size = self._take_ahead(), self.config.batch_size
        if not claimed:
            claimed, size = self._claim()
        self._learn_from(claimed, size)
        if not claimed:
            self.settling.finish()
            return RelayRound()
        self._make_ready_for(claimed)
        done, outcome = self._send(claimed, size, setbacks, may_claim=True)
        beside = outcome.interrupt is None
        self._settle(outcome, self.settling.write_beside if beside else self.settling.write)
        self._give_back_in_an_outage()
        return done

    def end(self) -> None:
        """Write what is left, and give back what will not be sent.

        Raises:
            OutboxStoreError: The database failed: the rest comes back with its lease.
        """
        try:
            self.settling.finish()
        finally:
            try:
                self._give_back_what_is_ahead()
            finally:
                self.threads.end()

    def _take_ahead(self) -> list[ClaimedMessage]:
        try:
            return self._ahead.take()
        except Exception:
            self._give_back_what_is_ahead()  # not to be owned while the relay makes a pause
            raise

    def _claim(self) -> tuple[list[ClaimedMessage], int]:
        """Return a batch, and how many messages it might have had."""
        size = self.health.allowance(self.config.batch_size)
        if not size:
            return [], size
        claimed: list[ClaimedMessage] = []
        try:
            claimed = self._claim_pending(size, self.settling.confirmed_token)
        finally:
            if not claimed:
                self.health.give_back_probe()
        return claimed, size

    def _claim_pending(self, size: int, confirmed_token: str | None) -> list[ClaimedMessage]:
        begun = self.monotonic()
        claimed = self.store.claim_pending(
            batch_size=size, lease=self.config.lease, confirmed_token=confirmed_token
        )
        self._last_claim_took = self.monotonic() - begun
        return claimed

    def _learn_from(self, claimed: list[ClaimedMessage], size: int) -> None:
        if not claimed or not claimed[0].taken_over:  # which would have come alone
            self._ahead.learn_from(len(claimed), size)

    def _make_ready_for(self, claimed: list[ClaimedMessage]) -> None:
        """Do what is to be done before these are sent; if that fails, they are to be given back."""
        try:
            if claimed[0].taken_over:  # what may kill the process would take others along
                self._give_back_what_is_ahead()
                self.settling.finish()  # the marks, too
            elif self._gains_from_claiming_ahead(claimed):
                token = self.settling.confirmed_token
                self._ahead.begin(
                    lambda: self._claim_pending(self.config.batch_size, token),
                    one_only=self._sends_for_long(),
                )
        except BaseException:
            self.settling.left.untried += claimed
            raise

    def _gains_from_claiming_ahead(self, claimed: list[ClaimedMessage]) -> bool:
        """Say whether the next batch should be claimed while this one is sent.

        Not where this one holds many messages of each aggregate: there would be none of others.
        Nor where sending takes long, because leases run while they wait.
        """
        size = self.config.batch_size
        if len(claimed) < size or not self.store.settles_beside_claims:
            return False
        if self.health.is_away or self.is_stopping():
            return False
        if self._last_batch_took > self.config.lease.total_seconds() * _SHARE_OF_LEASE:
            return False
        return 2 * len({one.message.aggregate for one in claimed}) > size

    def _sends_for_long(self) -> bool:
        """Say whether the next batch will be there in time, and one more only in the way."""
        return self._last_batch_took > self._last_claim_took * _CLAIMS_PER_BATCH

    def _send(
        self, claimed: list[ClaimedMessage], size: int, setbacks: int, *, may_claim: bool
    ) -> tuple[RelayRound, Settlement]:
        """Send a batch; return what happened, and the results that are still to be written."""
        begun, partition_failures = self.monotonic(), self.health.partition_failures
        batch = self.delivery.batch_of(claimed, self._stopped_since(setbacks))
        unwritten = self._deliver(batch, may_claim=may_claim)
        self._last_batch_took = self.monotonic() - begun
        done = RelayRound.of(batch.outcome, full=self._is_full(claimed, size))
        if 0 < done.failed <= self.health.partition_failures - partition_failures:
            self.health.batch_went_well(self.config.batch_size)  # as well as it can for now
        return done, unwritten

    def _stopped_since(self, setbacks: int) -> Callable[[], bool]:
        """Stop also if the broker has gone away since ``setbacks`` was read, before the claim."""

        def stopped() -> bool:
            return self.is_stopping() or self.health.setbacks != setbacks

        return stopped

    def _deliver(self, batch: Batch, *, may_claim: bool) -> Settlement:
        """Send, with a stand-in if it takes long; return the results that are not yet written."""
        if getattr(self.store, "has_single_connection", False):
            # A stand-in would end the transaction of a running handler.
            return self.delivery.deliver_batch(batch)
        slow_after = self.config.send_timeout.total_seconds()
        if batch.concurrency > 1:
            slow_after = min(slow_after, SLOW_BATCH_SECONDS)
        elif not (may_claim or self.store.settles_beside_claims):
            # A custom store may have a single connection without declaring it.
            return self.delivery.deliver_batch(batch)
        started: list[tuple[StandIn, Task]] = []
        context = contextvars.copy_context()

        def start_stand_in() -> None:
            stand_in = self._stand_in(batch, context, may_claim=may_claim)
            task = Task("outbox-relay-stand-in", lambda: context.copy().run(stand_in.run))
            if task.begin(self.threads.start):
                started.append((stand_in, task))

        try:
            with watchdog().watching(slow_after, start_stand_in):
                outcome = self.delivery.deliver_batch(batch)
            if not started:
                return outcome
            stand_in, task = started[0]
            stand_in.relay_returned()
            join(task, outcome)
        except BaseException:  # a second Ctrl-C: only one thread may use the store afterwards
            for stand_in, task in started:
                stand_in.abort()
                task.join()
            raise
        rest = Settlement()
        rest.lost, rest.interrupt = stand_in.lost, outcome.interrupt
        return rest

    def _stand_in(self, batch: Batch, context: contextvars.Context, *, may_claim: bool) -> StandIn:
        return StandIn(
            first=batch,
            context=context,
            delivery=self.delivery,
            start=self.threads.start,
            send_timeout=self.config.send_timeout,
            lease=self.config.lease,
            record=lambda results: self._settle(results, self.settling.write),
            claim=self._claim_for_stand_in if may_claim else None,
            after_claim=lambda count: self.after_round(RelayRound(claimed=count)),
            is_stopping=self.is_stopping,
            wake_up=self.wake_up,
            errors=RelayErrors(poll_interval=self.config.poll_interval, metrics=self.metrics),
        )

    def _claim_for_stand_in(self) -> tuple[list[ClaimedMessage], Callable[[], bool]]:
        stopped = self._stopped_since(self.health.setbacks)
        # Prefetched batches have aged, and predate the results that were recorded since.
        self._give_back_what_is_ahead()
        return self._claim()[0], stopped

    def _settle(self, outcome: Settlement, write: Callable[[Settlement], None]) -> None:
        confirmed, untried = outcome.is_confirmed, 0 < len(outcome.untried) == len(outcome)
        try:
            write(outcome)
        finally:  # where it cannot be written, too: the person is not to ask twice
            if outcome.interrupt is not None:
                raise outcome.interrupt
        if untried:
            self.health.give_back_probe()
        if confirmed:
            self.health.batch_went_well(self.config.batch_size)

    def _give_back_in_an_outage(self) -> None:
        """Keep nothing that may not be sent: only a probe may, now and then."""
        if self.health.is_away:
            self._give_back_what_is_ahead()

    def _give_back_what_is_ahead(self) -> None:
        self._ahead.take_all(self.settling.left.untried)
        if self.settling.left:
            self.settling.finish()

    def _is_full(self, claimed: list[ClaimedMessage], size: int) -> bool:
        if len(claimed) >= size or claimed[0].taken_over:
            return True
        return sum(len(one.message.payload) for one in claimed) >= self.config.batch_bytes
