"""The eager publisher: pushes stored events right after the commit, in order, on a bounded pool.

    reserve ──▶ INSERT, COMMIT ──▶ announce ──▶ lane ──▶ worker: publish ──▶ coordinator: settle
       └─────▶ no commit ──▶ cancel              └──no owner──▶ coordinator: claim

Workers send, each one aggregate at a time. One coordinator thread talks to the outbox: it writes
all results that have gathered meanwhile in one statement, and claims what was not born owned.
Whatever goes wrong, the rows stay in the outbox and the relay is the net.
"""

import datetime as dt
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Self

import attrs

from pragmatic_ddd.application.arguments import check_type, implements, is_callable, of_type
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.backoff import Backoff
from pragmatic_ddd.application.outbox.config import EagerPoolConfig, OutboxRelayConfig
from pragmatic_ddd.application.outbox.delivery.failure_classification import Answers, BrokerHealth
from pragmatic_ddd.application.outbox.delivery.results import Sender, Settlement
from pragmatic_ddd.application.outbox.delivery.sending import LaneDelivery
from pragmatic_ddd.application.outbox.delivery.slow_sends import MAX_EXTRA_THREADS, log_slow_send
from pragmatic_ddd.application.outbox.delivery.timeouts import Watch, limited, watchdog
from pragmatic_ddd.application.outbox.eager.lanes import DueClaim, FinishedLane
from pragmatic_ddd.application.outbox.eager.queue import EagerQueue
from pragmatic_ddd.application.process import call_at_exit, reset_in_child
from pragmatic_ddd.application.threads import join_all, start_thread
from pragmatic_ddd.errors import PragmaticError
from pragmatic_ddd.ports.events import IStoredEventPublisher
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, Reservation, StoredMessage

_logger = logging.getLogger(__name__)


@attrs.define(kw_only=True, eq=False)
class EagerWorker:
    """Takes lanes from the board, sends what they have, and puts down what became of it.

    Attributes:
        board: The lanes.
        delivery: Sends.
        health: Whether anything may be sent, and whether it is a probe.
        leave_to_relay: Wakes the relay when the broker is back; never raises.
        send_timeout: When a send is overdue.
        replace: Starts another worker, and returns whether it did; this one then ends.
    """

    board: EagerQueue
    delivery: LaneDelivery
    health: BrokerHealth
    leave_to_relay: Callable[[int], None]
    send_timeout: dt.timedelta
    replace: Callable[[], bool]
    _sender: Sender = attrs.field(factory=Sender, init=False)
    _is_replaced: bool = attrs.field(default=False, init=False)
    # How many confirmations of the current lane the coordinator already has.
    _recorded: int = attrs.field(default=0, init=False)
    _reported: object = attrs.field(default=None, init=False)

    def run(self) -> None:
        """Work until the board is closed and empty, or aborted."""
        board = self.board
        watch = watchdog().watching(self.send_timeout.total_seconds(), self._on_slow)
        while not self._is_replaced and (run := board.next_run()) is not None:
            lane, claims = run
            board.finish(lane, self._deliver(claims, board, watch))
            # Prepared here, so that it does not delay the next send.
            self._sender, self._recorded, self._reported = Sender(), 0, None

    def _deliver(self, claims: list[ClaimedMessage], board: EagerQueue, watch: Watch) -> Settlement:
        setbacks = self.health.setbacks
        is_probe = self.health.is_away
        may_send = self.health.allowance(1)

        def stopped() -> bool:
            return not may_send or board.is_aborted or self.health.setbacks != setbacks

        with watch:
            outcome = self.delivery.deliver(claims, stopped=stopped, sender=self._sender)
        if is_probe and may_send:
            self._end_probe(outcome)
        del outcome.sent[: self._recorded]
        return outcome

    def _on_slow(self) -> float:
        """In the watchdog's thread: record what is confirmed, and let other lanes proceed."""
        sender, confirmed = self._sender, Settlement()
        confirmed.sent += sender.results.sent[self._recorded :]
        if confirmed:
            self._recorded += len(confirmed)
            self.board.record(confirmed)
        call, timeout = sender.call, self.send_timeout.total_seconds()
        remaining = timeout - sender.call_seconds
        if call is None or remaining > 0:
            return remaining
        if call is not self._reported and not self.health.is_away:
            self._reported = call
            log_slow_send(PublishPath.EAGER, call[0], self.send_timeout)
        self._is_replaced = self._is_replaced or self.replace()
        return timeout

    def _end_probe(self, outcome: Settlement) -> None:
        if outcome.sent:
            self.leave_to_relay(0)  # it may sleep until the next probe: wake it
        elif len(outcome.untried) == len(outcome):
            self.health.give_back_probe()


_NOTHING = dt.timedelta()
_AFTER_ERROR = Backoff(base=dt.timedelta(milliseconds=100), cap=dt.timedelta(seconds=5))


@attrs.define(kw_only=True, eq=False)
class Coordinator:
    """Writes all results that have gathered meanwhile at once; claims what nobody owns.

    Attributes:
        board: The lanes.
        store: The outbox.
        config: Lease of its claims, and most messages of one claim.
        health: While the broker is away nothing is claimed.
        metrics: What is counted.
        leave_to_relay: Told how many messages are given up; zero when there is one to be tried
            again later. Wakes the relay; never raises.
    """

    board: EagerQueue
    store: IOutboxStore
    config: OutboxRelayConfig
    health: BrokerHealth
    metrics: IEventMetrics
    leave_to_relay: Callable[[int], None]
    _unwritten: Settlement = attrs.field(factory=Settlement, init=False)
    _unsettled: list[FinishedLane] = attrs.field(factory=list, init=False)

    def run(self) -> None:
        """Work until the board is closed and empty, or aborted. Survives every error."""
        errors = 0
        while True:
            # What could not be written is tried again, whether or not anything else happens.
            wait = self.board.is_aborted or not self._is_behind
            finished = self.board.take_finished(wait=wait)
            if finished is None and not self._is_behind:
                break
            try:
                if self.board.is_aborted:
                    self._give_back(self.board.give_up_everything())
                self._settle(finished or [])
                self._claim()
                if self.board.take_passed():
                    self.leave_to_relay(0)
                errors = 0
            except BaseException as error:  # noqa: BLE001  # the thread's outermost frame
                errors += 1
                self._report(error, errors)
                if finished is None:
                    break
                self.board.pause(_AFTER_ERROR.delay(errors).total_seconds())

    @property
    def _is_behind(self) -> bool:
        return bool(self._unsettled or len(self._unwritten))

    def _settle(self, finished: Sequence[FinishedLane]) -> None:
        for one in finished:
            self._unwritten.add(one.outcome)
        self._unsettled += finished
        self._unwritten.write(self.store, self.metrics, PublishPath.EAGER)
        settled, self._unsettled = self._unsettled, []
        untried = sum(len(one.outcome.untried) for one in settled)
        if untried or any(one.outcome.failed for one in settled):
            self.leave_to_relay(untried)
        self._give_back([stored for one in settled for stored in self.board.advance(one)])

    def _claim(self) -> None:
        due = self.board.due_claims(self.config.batch_size)
        if not due:
            return
        hopeless = self.board.is_closing or self.health.probe_in > _NOTHING
        given_up = [
            stored
            for one in due
            if hopeless or one.is_hopeless
            for stored in self.board.give_up(one.lane)
        ]
        try:
            self._claim_for([one for one in due if not (hopeless or one.is_hopeless)])
        finally:
            self._give_back(given_up)

    def _claim_for(self, wanted: Sequence[DueClaim]) -> None:
        if not wanted:
            return
        claims: dict[tuple[str, str], list[ClaimedMessage]] = {}
        taken: frozenset[int] = frozenset()
        try:
            rows = [row for one in wanted for row in one.ids]
            for claimed in self.store.claim(rows, lease=self.config.lease):
                claims.setdefault(claimed.message.aggregate, []).append(claimed)
            taken = self._taken_by_others(
                row
                for one in wanted
                if one.is_kept_waiting and one.lane.aggregate not in claims
                for row in one.ids
            )
        finally:  # after an error, too: the lanes try again later
            for one in wanted:
                self.board.claimed(one.lane, claims.get(one.lane.aggregate, []), taken)

    def _taken_by_others(self, rows: Iterable[int]) -> frozenset[int]:
        """Return the rows that it need not wait for: a relay has been faster, or will try."""
        asked = frozenset(rows)
        return asked - self.store.unclaimed(sorted(asked)) if asked else asked

    def _give_back(self, given_up: Sequence[StoredMessage]) -> None:
        """Leave messages to the relay: those that are owned go back in one statement."""
        if not given_up:
            return
        self._unwritten.untried += [one.claim for one in given_up if one.claim is not None]
        try:
            self._unwritten.write(self.store, self.metrics, PublishPath.EAGER)
        finally:  # what could not be written is tried again with the next results
            self.board.let_go(len(given_up))
            self.leave_to_relay(len(given_up))

    def _report(self, error: BaseException, errors: int) -> None:
        try:
            self.metrics.relay_failed()
        except Exception:  # must not end the thread
            _logger.exception("the metrics failed")
        known = isinstance(error, PragmaticError)
        if known and errors > 1:
            _logger.debug("eager publisher failed %d times in a row: %s", errors, error)
            return
        _logger.error(
            "eager publisher cannot write its results and tries again: %s",
            error,
            exc_info=not known,
        )


_A_SECOND = dt.timedelta(seconds=1)


def _nobody_to_wake() -> None: ...


@attrs.define(kw_only=True, eq=False)
class EagerOutboxPublisher:
    """Publishes what this process has committed, a few milliseconds later. Safe to share.

    Its threads start with the first event, are made anew in a forked child, and never keep the
    interpreter alive: at exit, what is queued is sent within ``pool.shutdown_timeout``, or given
    back.

    Attributes:
        store: The outbox.
        publisher: The event manager, already started.
        config: The configuration that the relay has, too.
        pool: How many threads and how much memory it may use.
        health: What is known of the broker; share it with the relay of the process.
        metrics: What is counted.
        wake_relay: Called when something is left to the relay, such as ``relay.wake``.

    Raises:
        ConfigurationError: Lease or grace is too short for the publisher's longest call.
        TypeError: Something else was given than is asked for.
    """

    store: IOutboxStore = attrs.field(validator=implements(IOutboxStore))
    publisher: IStoredEventPublisher = attrs.field(validator=implements(IStoredEventPublisher))
    config: OutboxRelayConfig = attrs.field(
        factory=OutboxRelayConfig.default_config, validator=of_type(OutboxRelayConfig)
    )
    pool: EagerPoolConfig = attrs.field(factory=EagerPoolConfig, validator=of_type(EagerPoolConfig))
    health: BrokerHealth = attrs.field(factory=BrokerHealth, validator=of_type(BrokerHealth))
    metrics: IEventMetrics = attrs.field(factory=NoMetrics, validator=implements(IEventMetrics))
    wake_relay: Callable[[], None] = attrs.field(default=_nobody_to_wake, validator=is_callable())
    monotonic: Callable[[], float] = time.monotonic
    _limited_store: IOutboxStore = attrs.field(init=False, repr=False)
    _delivery: LaneDelivery = attrs.field(init=False)
    _board: EagerQueue = attrs.field(init=False)
    _starting: threading.Lock = attrs.field(init=False)
    _threads: list[threading.Thread] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.config.check_against(self.publisher.longest_call)
        self._limited_store = limited(self.store, self.config, self.metrics, PublishPath.EAGER)
        self._delivery = LaneDelivery(
            publisher=self.publisher,
            answers=Answers(
                health=self.health,
                backoff=self.config.backoff,
                max_attempts=self.config.max_attempts,
                metrics=self.metrics,
                path=PublishPath.EAGER,
            ),
            monotonic=self.monotonic,
        )
        self._begin_empty()
        reset_in_child(self._begin_empty)

    def _begin_empty(self) -> None:
        self._board = EagerQueue(self.pool.queue_size, self.monotonic, self.pool.queue_bytes)
        self._starting = threading.Lock()
        self._threads = []

    def reserve(self, count: int) -> Reservation | None:
        """Reserve room for events that are about to be inserted.

        Returns:
            What the rows are to be born owned with; ``None`` while it could not push them: it
            is full, closing, or the broker is away. Then the rows have no owner, and the relay
            may take them at once.
        """
        if self.health.probe_in > _NOTHING:
            return None
        token = os.urandom(16).hex()
        if not self._board.reserve(token, count, self._end_of_grace()):
            return None
        return Reservation(claim_token=token, grace=self.config.grace)

    def cancel(self, reservation: Reservation) -> None:
        """Give up a reservation whose transaction ended without a commit. Never raises."""
        self._board.redeem(reservation.claim_token)

    def announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        """Push committed messages. Returns at once; never raises.

        Call it after the outermost commit, with the messages in the order in which they were
        stored. What cannot be pushed stays in the outbox for the relay.
        """
        try:
            self._announce(stored, reservation)
        except Exception:  # what goes wrong after a commit is not the committer's business
            _logger.exception("eager publisher failed: %d events left to the relay", len(stored))
            self._leave_to_relay(len(stored))

    def wait_until_idle(self, timeout: dt.timedelta) -> bool:
        """Wait until nothing is queued or in flight; return whether that was reached in time."""
        check_type("timeout", timeout, dt.timedelta)
        return self._board.wait_until_idle(timeout.total_seconds())

    def shutdown(self) -> bool:
        """Send what is queued within ``pool.shutdown_timeout``, give back the rest, and end.

        A second call only waits for what the first has left unfinished; a signal handler may
        call it. Afterwards nothing is reserved or pushed any more.

        Returns:
            Whether every thread has ended; otherwise a publish hangs, and its row comes back
            when its grace is over.
        """
        board = self._board
        was_shut_down = board.is_aborted
        board.close()
        if not was_shut_down:
            board.wait_until_idle(self.pool.shutdown_timeout.total_seconds())
        board.close(abort=True)
        # A second call waits, too: the first may have come from a signal handler that had
        # interrupted a transaction, whose locks kept the results from being written.
        has_ended = join_all(self.publisher.longest_call + _A_SECOND, list(self._threads))
        if not has_ended and not was_shut_down:
            _logger.warning(
                "eager publisher is shutting down, but a call to the event manager or the outbox "
                "has not returned within %s; a relay takes its messages after the grace period",
                self.publisher.longest_call,
            )
        return has_ended

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.shutdown()

    def _end_of_grace(self) -> float:
        return self.monotonic() + self.config.grace.total_seconds()

    def _announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        token = None if reservation is None else reservation.claim_token
        if not stored:
            if token is not None:
                self._board.redeem(token)
            return
        if token is None and self.health.is_away:
            self._leave_to_relay(len(stored))
            return
        if self._board.put(stored, token=token, give_up_at=self._end_of_grace()):
            self._start_threads()
            return
        self._board.leave_behind(stored)
        owned = [one.claim for one in stored if one.claim is not None]
        if owned:
            # Refused only while closing or after their grace: no coordinator could try again in
            # time. If they cannot be given back, they come back when that grace is over.
            self._limited_store.release(owned)
        self._leave_to_relay(len(stored))

    def _leave_to_relay(self, count: int) -> None:
        try:
            if count:
                self.metrics.left_to_relay(count)
            self.wake_relay()
        except Exception:  # the relay polls, so nothing is lost
            _logger.exception("eager publisher could not wake the relay")

    def _start_threads(self) -> None:
        if len(self._threads) > self.pool.workers:
            return
        with self._starting:
            if not self._threads:
                self._start("outbox-eager-coordinator", self._coordinator(self._board).run)
                call_at_exit(self.shutdown)
            while len(self._threads) <= self.pool.workers:
                self._start(f"outbox-eager-{len(self._threads)}", self._worker(self._board).run)

    def _replace_worker(self) -> bool:
        """Start a worker in place of one whose send is overdue; return whether it did."""
        with self._starting:
            alive = [one for one in self._threads if one.is_alive()]
            if self._board.is_aborted or len(alive) > self.pool.workers + MAX_EXTRA_THREADS:
                return False
            self._threads = alive
            self._start(f"outbox-eager-{len(alive)}", self._worker(self._board).run)
            return True

    def _start(self, name: str, target: Callable[[], None]) -> None:
        self._threads.append(start_thread(name, target))

    def _coordinator(self, board: EagerQueue) -> Coordinator:
        return Coordinator(
            board=board,
            store=self._limited_store,
            config=self.config,
            health=self.health,
            metrics=self.metrics,
            leave_to_relay=self._leave_to_relay,
        )

    def _worker(self, board: EagerQueue) -> EagerWorker:
        return EagerWorker(
            board=board,
            delivery=self._delivery,
            send_timeout=self.config.send_timeout,
            replace=self._replace_worker,
            health=self.health,
            leave_to_relay=self._leave_to_relay,
        )
