"""Sending the claimed messages of one aggregate in order: shared by eager path and relay.

Sending the claimed messages of many aggregates in one call, each aggregate's in order.

aggregate 1   a ── b ── c
aggregate 2   d ── e          one call with a, d, f; when all are answered, one with b, e; then c
aggregate 3   f
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeGuard

import attrs

from pragmatic_ddd.application.outbox.delivery.failure_classification import (
    Answers,
    is_user_interrupt,
)
from pragmatic_ddd.application.outbox.delivery.results import Batch, Sender, Settlement
from pragmatic_ddd.application.threads import StartTask, Task, start_task
from pragmatic_ddd.errors import BrokerUnavailableError, EventUnconfirmedError
from pragmatic_ddd.ports.events import IPipelinedEventPublisher, IStoredEventPublisher
from pragmatic_ddd.ports.outbox_message import ClaimedMessage

_logger = logging.getLogger(__name__)


def lanes(claimed: Iterable[ClaimedMessage]) -> list[list[ClaimedMessage]]:
    """Group messages by aggregate, keeping their order within each.

    Messages without a version keep no promised order; they are still sent one after another.
    """
    by_aggregate: dict[tuple[str, str], list[ClaimedMessage]] = {}
    for one in claimed:
        by_aggregate.setdefault(one.message.aggregate, []).append(one)
    return list(by_aggregate.values())


def ends_in_lease(claimed: ClaimedMessage, longest_call_seconds: float, now: float) -> bool:
    """Say whether a send that begins now ends before the lease, whatever the broker does."""
    return now + longest_call_seconds < claimed.deadline


@attrs.frozen(kw_only=True)
class LaneDelivery:
    """Sends lanes: after a failure the rest of that aggregate goes back untried.

    Safe to use from many threads, for different aggregates.

    Attributes:
        publisher: Where messages go.
        answers: What becomes of them.
        monotonic: The clock of the deadlines, in seconds.
        start: Has sends done in other threads, beside those of the caller.
    """

    publisher: IStoredEventPublisher
    answers: Answers
    monotonic: Callable[[], float] = time.monotonic
    start: StartTask = start_task
    _longest_call_seconds: float = attrs.field(init=False)

    @_longest_call_seconds.default
    def _longest_call_of_the_publisher(self) -> float:
        return self.publisher.longest_call.total_seconds()

    def deliver(
        self,
        lane: Sequence[ClaimedMessage],
        *,
        stopped: Callable[[], bool],
        sender: Sender | None = None,
    ) -> Settlement:
        """Send the messages of one aggregate in order and return what became of each.

        Stops, giving back the rest untried, at the first failure, when ``stopped`` says so,
        before a send that might end after the lease, and at Ctrl-C, which it notes.
        """
        sender = sender or Sender()
        self._deliver(lane, sender, stopped)
        return sender.results

    def batch_of(self, claimed: Sequence[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        """Return a batch in which each aggregate may go to a different thread."""
        return Batch(claimed, deque(lanes(claimed)), max(1, self._side_by_side()), stopped)

    def deliver_batch(self, batch: Batch) -> Settlement:
        """Send many aggregates, as many side by side as the publisher can take.

        Returns when every message has an outcome. Never raises for one aggregate's sake. Ctrl-C
        stops every aggregate, and is noted in the outcome; a second one goes on at once.
        """
        outcome, claimed = batch.outcome, batch.claimed

        def work() -> None:
            sender = batch.add_sender()
            try:
                self.work_on(batch, sender)
            finally:
                outcome.add(sender.results)

        tasks: list[Task] = []
        try:
            self._begin(tasks, work, most=min(batch.concurrency, len(batch.waiting)))
            work()
        except KeyboardInterrupt as interrupt:  # between two aggregates: the others are to stop
            outcome.interrupt = interrupt
        for task in tasks:
            join(task, outcome)
        if len(outcome) < len(claimed):
            outcome.untried += outcome.missing(claimed)
        return outcome

    def work_on(self, batch: Batch, sender: Sender) -> None:
        """Send waiting aggregates of a batch in this thread until there are none left."""
        outcome, stopped, own = batch.outcome, batch.stopped, sender.results

        def is_stopped() -> bool:
            return outcome.interrupt is not None or stopped()

        try:
            while (lane := batch.take()) is not None:
                self._deliver(lane, sender, is_stopped)
                if own.interrupt is not None:
                    outcome.interrupt = own.interrupt
        finally:
            sender.is_done = True

    def _begin(self, tasks: list[Task], work: Callable[[], None], *, most: int) -> None:
        """Have the work done beside this thread, by as many others as there are to be had."""
        for number in range(1, most):
            task = Task(f"outbox-{self.answers.path}-send-{number}", work)
            tasks.append(task)  # first: Ctrl-C may come while it begins
            if not task.begin(self.start):
                _logger.warning(
                    "outbox %s sends with %d threads instead of %d: no more can be started",
                    self.answers.path,
                    number,
                    most,
                )
                return

    def _side_by_side(self) -> int:
        """Return how many sends the publisher says that it takes: one, where it cannot say."""
        try:
            said: object = self.publisher.side_by_side
        except Exception:  # what is claimed has to be sent or given back all the same
            _logger.exception("outbox %s sends one by one: side_by_side failed", self.answers.path)
            return 1
        if isinstance(said, int):
            return said
        _logger.error("outbox %s sends one by one: side_by_side is %r", self.answers.path, said)
        return 1

    def _deliver(
        self, lane: Sequence[ClaimedMessage], sender: Sender, stopped: Callable[[], bool]
    ) -> None:
        """Add what becomes of one aggregate to an outcome that this thread alone fills."""
        outcome, tried = sender.results, 0
        try:
            for claimed in lane:
                if stopped():
                    break
                if not ends_in_lease(claimed, self._longest_call_seconds, self.monotonic()):
                    break
                sender.call = claimed, time.monotonic()
                is_sent = self._send(claimed, outcome)
                tried += 1
                if not is_sent:
                    break
        except Exception as error:  # what breaks its contract must not undo what was sent
            _logger.exception(
                "outbox %s failed: the rest of the aggregate goes back", self.answers.path
            )
            tried = outcome.tried(lane)
            if tried < len(lane) and not outcome.has_failed(lane):
                outcome.failed.append(self.answers.put_off(lane[tried], error))
                tried += 1
        except KeyboardInterrupt as interrupt:  # a person's: what was sent is to be marked first
            outcome.interrupt = interrupt
            tried = outcome.tried(lane)
        if tried < len(lane):
            outcome.untried += lane[tried:]

    def _send(self, claimed: ClaimedMessage, outcome: Settlement) -> bool:
        """Send one message, note what became of it, and return whether it was confirmed."""
        if self.answers.bury_spent(claimed, outcome):
            return False
        answer: object
        try:
            answer = self.publisher.publish_stored(claimed.message)
        except BaseException as error:
            # Code of an adapter or a subscriber that breaks the port's contract, sys.exit()
            # included: it must not take the other aggregates, or a thread, down with it.
            if is_user_interrupt(error):
                raise
            answer = error
        return self.answers.note(claimed, answer, outcome)


def join(task: Task, outcome: Settlement) -> None:
    """Wait for another thread's sends, also after Ctrl-C: the one in hand may be confirmed."""
    while task.is_alive():
        try:
            task.join()
        except KeyboardInterrupt as interrupt:
            if outcome.interrupt is not None:
                raise  # a person who does not want to wait
            outcome.interrupt = interrupt


_Lane = deque[ClaimedMessage]


def is_pipelined(publisher: IStoredEventPublisher) -> TypeGuard[IPipelinedEventPublisher]:
    """Say whether an event manager takes many messages in one call."""
    return callable(getattr(type(publisher), "publish_many", None))


@attrs.frozen(kw_only=True)
class PipelinedDelivery:
    """Sends wave by wave: after a failure the rest of that aggregate goes back untried.

    Attributes:
        publisher: Where messages go.
        answers: What becomes of them.
        monotonic: The clock of the deadlines, in seconds.
    """

    publisher: IPipelinedEventPublisher
    answers: Answers
    monotonic: Callable[[], float] = time.monotonic
    _longest_call_seconds: float = attrs.field(init=False)

    @_longest_call_seconds.default
    def _longest_call_of_the_publisher(self) -> float:
        return self.publisher.longest_call.total_seconds()

    def batch_of(self, claimed: Sequence[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        """Return a batch that one thread sends as a whole."""
        return Batch(claimed, deque([list(claimed)]), 1, stopped)

    def deliver_batch(self, batch: Batch) -> Settlement:
        """Send them and return what became of each. Never raises for one aggregate's sake.

        Stops before a wave when ``stopped`` says so, and at Ctrl-C, which it notes: what is not
        answered by then goes back untried, as does what might end after its lease.
        """
        sender = batch.add_sender()
        self.work_on(batch, sender)
        batch.outcome.add(sender.results)
        return batch.outcome

    def work_on(self, batch: Batch, sender: Sender) -> None:
        """Send a batch in this thread, unless another thread has taken it."""
        try:
            self._deliver(batch.take() or [], sender, batch.stopped)
        finally:
            sender.is_done = True

    def _deliver(
        self, claimed: Sequence[ClaimedMessage], sender: Sender, stopped: Callable[[], bool]
    ) -> None:
        outcome = sender.results
        waiting = [deque(lane) for lane in lanes(claimed)]
        try:
            while waiting and not stopped():
                sender.call = waiting[0][0], time.monotonic()
                waiting = self._send_wave(waiting, outcome)
        except Exception as error:  # what breaks its contract must not undo what was sent
            _logger.exception("outbox %s failed: the rest goes back", self.answers.path)
            outcome.failed += [
                self.answers.put_off(lane[0], error)
                for lane in waiting
                if lane and not outcome.tried([lane[0]])
            ]
        except KeyboardInterrupt as interrupt:  # a person's: what was sent is to be marked first
            outcome.interrupt = interrupt
        outcome.untried += outcome.missing(claimed)

    def _send_wave(self, waiting: Sequence[_Lane], outcome: Settlement) -> list[_Lane]:
        """Send the first message of each aggregate; return the aggregates that go on."""
        wave = [lane for lane in waiting if self._may_be_sent(lane[0], outcome)]
        answers = self._publish([lane[0] for lane in wave]) if wave else []
        going_on = []
        for lane, answer in zip(wave, answers, strict=True):
            if self._note(lane[0], answer, outcome):
                lane.popleft()
                if lane:
                    going_on.append(lane)
        return going_on

    def _note(self, claimed: ClaimedMessage, answer: object, outcome: Settlement) -> bool:
        """Note one answer; metrics that fail must not take the others' receipts with them."""
        try:
            return self.answers.note(claimed, answer, outcome)
        except Exception as error:
            _logger.exception("outbox %s failed: the rest goes back", self.answers.path)
            if not outcome.tried([claimed]):
                outcome.failed.append(self.answers.put_off(claimed, error))
            return False

    def _may_be_sent(self, claimed: ClaimedMessage, outcome: Settlement) -> bool:
        if self.answers.bury_spent(claimed, outcome):
            return False
        return ends_in_lease(claimed, self._longest_call_seconds, self.monotonic())

    def _publish(self, claimed: Sequence[ClaimedMessage]) -> Sequence[object]:
        """Return one answer for each message, whatever the event manager does."""
        try:
            answers = list(self.publisher.publish_many([one.message for one in claimed]))
        except BaseException as error:  # also of code that breaks the port's contract
            if is_user_interrupt(error):
                raise
            if isinstance(error, BrokerUnavailableError):
                return [error] * len(claimed)
            _logger.exception("outbox %s: publish_many raised", self.answers.path)
            return _unconfirmed(claimed, f"publish_many raised {type(error).__name__}")
        if len(answers) == len(claimed):
            return answers
        reason = f"publish_many gave {len(answers)} answers to {len(claimed)} messages"
        _logger.error("outbox %s: %s", self.answers.path, reason)
        return _unconfirmed(claimed, reason)


Delivery = LaneDelivery | PipelinedDelivery


def delivery_through(
    publisher: IStoredEventPublisher,
    answers: Answers,
    monotonic: Callable[[], float],
    start: StartTask,
) -> Delivery:
    """Return what sends through an event manager: many in one call, where it can do that."""
    if is_pipelined(publisher):
        return PipelinedDelivery(publisher=publisher, answers=answers, monotonic=monotonic)
    return LaneDelivery(publisher=publisher, answers=answers, monotonic=monotonic, start=start)


def _unconfirmed(claimed: Sequence[ClaimedMessage], reason: str) -> list[EventUnconfirmedError]:
    """Return what becomes of a wave whose answers are not known: it is no single one's fault."""
    return [
        EventUnconfirmedError(one.message.message_id, one.message.event_type, reason)
        for one in claimed
    ]
