"""Sends claimed messages to the event manager, preserving the order within each aggregate.

A lane is the sequence of one aggregate's messages. No message can be stored before its predecessor,
and after a failure the rest of the lane is released untried::

    aggregate 1   a ── b ── c
    aggregate 2   d ── e
    aggregate 3   f

``LaneStrategy`` makes one call per message, and sends lanes concurrently from several threads.
``PipelinedStrategy`` sends the heads of all lanes in one call: (a, d, f), then (b, e), then (c).
An ``IRunPublisher`` stores only prefixes, so it gets whole lanes as runs: (a b c, d e, f).
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence, Sized
from itertools import islice
from typing import TypeGuard, cast

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.threads import StartTask, Task, start_task
from pragmatic_ddd.application.message_context import AttemptState, current_attempt
from pragmatic_ddd.application.outbox.sending.failure_classification import (
    ResultClassifier,
    is_user_interrupt,
)
from pragmatic_ddd.application.outbox.sending.own_work import NO_OWN_WORK, IOwnWork
from pragmatic_ddd.application.outbox.sending.results import Batch, BatchResults, Sender
from pragmatic_ddd.application.outbox.sending.send_context import SendContext, current_send
from pragmatic_ddd.errors import BrokerUnavailableError, EventUnconfirmedError
from pragmatic_ddd.ports.events import (
    IPipelinedEventPublisher,
    IRunPublisher,
    IStoredEventPublisher,
)
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, OutboxMessage

_logger = get_logger(__name__)

_Lane = deque[ClaimedMessage]
_PublishRuns = Callable[[Sequence[Sequence[OutboxMessage]]], Sequence[Sequence[object]]]

# Bounds the work per call if a publisher accepts only a few messages of each run.
_MAX_RUN_LENGTH = 500
_PUBLISHING_METHODS = frozenset({"publish_stored", "publish_many", "_send"})


def lanes(claimed: Iterable[ClaimedMessage]) -> list[list[ClaimedMessage]]:
    """Group messages by aggregate, keeping their order within each, with or without a version."""
    by_aggregate: dict[tuple[str, str], list[ClaimedMessage]] = {}
    for claim in claimed:
        by_aggregate.setdefault(claim.message.aggregate, []).append(claim)
    return list(by_aggregate.values())


def ends_in_lease(claimed: ClaimedMessage, longest_call_seconds: float, now: float) -> bool:
    """Return whether a send that starts now is certain to end before the lease expires."""
    return now + longest_call_seconds < claimed.deadline


@attrs.frozen(kw_only=True)
class LaneStrategy:
    """Sends one message per call. Threads may use it concurrently for different aggregates.

    It delegates to ``PipelinedStrategy`` while the event manager publishes runs, which may be
    known only after that has started.

    Attributes:
        publisher: The event manager.
        classifier: Turns its responses into results.
        monotonic: The clock that lease deadlines refer to, in seconds.
        store: The outbox, for the ``SendContext``.
        start: Runs additional senders in other threads.
        own_work: Keeps local jobs from the event manager.
    """

    publisher: IStoredEventPublisher
    classifier: ResultClassifier
    monotonic: Callable[[], float] = time.monotonic
    store: IOutboxStore | None = None
    start: StartTask = start_task
    own_work: IOwnWork = NO_OWN_WORK
    _longest_call_seconds: float = attrs.field(init=False)
    _pipelined: PipelinedStrategy = attrs.field(init=False)

    @_pipelined.default
    def _default_pipelined(self) -> PipelinedStrategy:
        return PipelinedStrategy(
            publisher=self.publisher,
            classifier=self.classifier,
            monotonic=self.monotonic,
            store=self.store,
            own_work=self.own_work,
        )

    @_longest_call_seconds.default
    def _default_longest_call(self) -> float:
        return self.publisher.longest_call.total_seconds()

    def send(
        self,
        lane: Sequence[ClaimedMessage],
        *,
        stopped: Callable[[], bool],
        sender: Sender | None = None,
    ) -> BatchResults:
        """Send the messages of one aggregate in order and return their results.

        Sending stops at the first failure, when ``stopped`` returns true, before a send that
        could outlast the lease, and on Ctrl-C, which is saved in the results. The remaining
        messages are reported as untried.
        """
        sender = sender or Sender()
        if len(lane) > 1 and publishes_runs(self.publisher):
            self._pipelined.send(lane, sender, stopped)
        else:
            self._send_lane(lane, sender, stopped)
        return sender.results

    def batch_of(self, claimed: Sequence[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        """Return a batch in which each aggregate may go to a different thread."""
        if publishes_runs(self.publisher):
            return self._pipelined.batch_of(claimed, stopped)
        return Batch(claimed, deque(lanes(claimed)), max(1, self.concurrency()), stopped)

    def send_batch(self, batch: Batch) -> BatchResults:
        """Send a batch with as many concurrent lanes as the event manager supports.

        Returns when every message has a result; a failure in one lane is never raised. Ctrl-C
        stops all lanes and is saved in the results. A second Ctrl-C is raised immediately.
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
            self._start_senders(tasks, work, limit=min(batch.concurrency, len(batch.waiting)))
            work()
        except KeyboardInterrupt as interrupt:  # between two lanes; stop the other threads too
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

        send = self._pipelined.send if batch.is_pipelined else self._send_lane
        try:
            while (group := batch.take()) is not None:
                send(group, sender, is_stopped)
                if own.interrupt is not None:
                    outcome.interrupt = own.interrupt
        finally:
            sender.is_done = True

    def _start_senders(self, tasks: list[Task], work: Callable[[], None], *, limit: int) -> None:
        """Start up to ``limit - 1`` additional senders; the calling thread is the first sender."""
        for number in range(1, limit):
            task = Task(f"outbox-{self.classifier.path}-send-{number}", work)
            tasks.append(task)  # append first: Ctrl-C may interrupt begin()
            if not task.begin(self.start):
                _logger.warning(
                    "outbox %s cannot start more threads; sending with %d instead of %d",
                    self.classifier.path,
                    number,
                    limit,
                )
                return

    def concurrency(self) -> int:
        """Return the event manager's ``side_by_side``, or 1 if it raises or is invalid."""
        try:
            value: object = self.publisher.side_by_side
        except Exception:  # the claimed messages must still be sent or released
            _logger.exception(
                "outbox %s: side_by_side raised an error; sending sequentially",
                self.classifier.path,
            )
            return 1
        if isinstance(value, int):
            return value
        _logger.error(
            "outbox %s: side_by_side must be an int, got %r; sending sequentially",
            self.classifier.path,
            value,
        )
        return 1

    def _send_lane(
        self, lane: Sequence[ClaimedMessage], sender: Sender, stopped: Callable[[], bool]
    ) -> None:
        """Send one lane and append to ``sender.results``, which only this thread modifies."""
        outcome, tried = sender.results, 0
        try:
            for claimed in lane:
                if stopped():
                    break
                if not ends_in_lease(claimed, self._longest_call_seconds, self.monotonic()):
                    break
                sender.call = claimed, time.monotonic()
                is_sent = self._send_message(claimed, outcome)
                tried += 1
                if not is_sent:
                    break
        except Exception as error:  # keep the confirmations so far
            _logger.exception(
                "outbox %s failed; releasing the aggregate's remaining messages",
                self.classifier.path,
            )
            tried = outcome.tried(lane)
            if tried < len(lane) and not outcome.has_failed(lane):
                outcome.failed.append(self.classifier.postpone(lane[tried], error))
                tried += 1
        except KeyboardInterrupt as interrupt:  # re-raised after the results are written
            outcome.interrupt = interrupt
            tried = outcome.tried(lane)
        if tried < len(lane):
            outcome.untried += lane[tried:]

    def _send_message(self, claimed: ClaimedMessage, outcome: BatchResults) -> bool:
        """Send one message, add its result, and return whether it was confirmed."""
        if self.classifier.dead_letter_if_exhausted(claimed, outcome):
            return False
        if self.own_work.is_local_job(claimed.message):
            self.classifier.accept_local_job(claimed, outcome)
            return True
        message = self.own_work.to_publish(claimed.message)
        response: object
        # For subscribers in this process.
        token = current_attempt.set(AttemptState(attempt=claimed.attempts + 1))
        send_token = current_send.set(SendContext(self.store, (claimed,), self.monotonic))
        try:
            response = self.publisher.publish_stored(message)
        except BaseException as error:
            # Nothing that an adapter or a subscriber raises, not even SystemExit, may stop
            # this thread or the other aggregates.
            if is_user_interrupt(error):
                raise
            response = error
        finally:
            current_send.reset(send_token)
            current_attempt.reset(token)
        return self.classifier.classify(claimed, response, outcome)


def join(task: Task, outcome: BatchResults) -> None:
    """Wait for a sending task even after one Ctrl-C: its in-flight send may yet be confirmed."""
    while task.is_alive():
        try:
            task.join()
        except KeyboardInterrupt as interrupt:
            if outcome.interrupt is not None:
                raise  # a second Ctrl-C
            outcome.interrupt = interrupt


def is_pipelined(publisher: IStoredEventPublisher) -> TypeGuard[IPipelinedEventPublisher]:
    """Return whether an event manager has ``publish_many``, and that would bypass no override."""
    has_method = callable(getattr(type(publisher), "publish_many", None))
    return has_method and _bypasses_no_override(publisher, "publish_many")


def publishes_runs(publisher: IStoredEventPublisher) -> bool:
    """Return whether ``publish_runs`` may be called now, and would bypass no override."""
    try:
        if _bypasses_no_override(publisher, "publish_runs"):
            return cast("IRunPublisher", publisher).publishes_runs is True
    except Exception:  # the claimed messages must still be sent or released
        _logger.exception("outbox: publishes_runs raised an error; sending without runs")
    return False


def _bypasses_no_override(publisher: IStoredEventPublisher, batch_method: str) -> bool:
    """Return whether a method is defined at least as late as every other publishing method.

    An instance, subclass or wrapper that intercepts another one must define this method too.
    Otherwise it gets no batches, so that it still sees every message.
    """
    own = getattr(publisher, "__dict__", {})
    for members in (own, *map(vars, type(publisher).__mro__)):
        if batch_method in members:
            return True
        if not _PUBLISHING_METHODS.isdisjoint(members):
            break
    return False


@attrs.frozen(kw_only=True)
class PipelinedStrategy:
    """Sends pipelined batches, each holding the next message or run of every lane.

    Attributes:
        publisher: An ``IPipelinedEventPublisher``, an ``IRunPublisher`` or both.
        classifier: Turns its responses into results.
        monotonic: The clock that lease deadlines refer to, in seconds.
        store: The outbox, for the ``SendContext``.
        own_work: Keeps local jobs from the event manager.
    """

    publisher: IStoredEventPublisher
    classifier: ResultClassifier
    monotonic: Callable[[], float] = time.monotonic
    store: IOutboxStore | None = None
    own_work: IOwnWork = NO_OWN_WORK
    _longest_call_seconds: float = attrs.field(init=False)

    @_longest_call_seconds.default
    def _default_longest_call(self) -> float:
        return self.publisher.longest_call.total_seconds()

    def batch_of(self, claimed: Sequence[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        """Return a batch that one thread sends as a whole."""
        return Batch(claimed, deque([list(claimed)]), 1, stopped, is_pipelined=True)

    def send_batch(self, batch: Batch) -> BatchResults:
        """Send a batch and return its results; a failure in one lane is never raised.

        Sending stops between calls when ``batch.stopped`` returns true, and on Ctrl-C, which is
        saved in the results. Messages that have no response by then, or whose send could outlast
        the lease, are reported as untried.
        """
        sender = batch.add_sender()
        self.work_on(batch, sender)
        batch.outcome.add(sender.results)
        return batch.outcome

    def work_on(self, batch: Batch, sender: Sender) -> None:
        """Send a batch in this thread, unless another thread has taken it."""
        try:
            self.send(batch.take() or [], sender, batch.stopped)
        finally:
            sender.is_done = True

    def send(
        self, claimed: Sequence[ClaimedMessage], sender: Sender, stopped: Callable[[], bool]
    ) -> None:
        """Send messages and append to ``sender.results``, which only this thread modifies."""
        outcome = sender.results
        waiting = [deque(lane) for lane in lanes(claimed)]
        try:
            limit = _MAX_RUN_LENGTH if publishes_runs(self.publisher) else 1
            # A program can replace publish_stored on the instance after the relay has started.
            sends_singly = limit == 1 and not is_pipelined(self.publisher)
            while waiting and not stopped():
                sender.call = waiting[0][0], time.monotonic()
                if sends_singly:
                    waiting[:1] = self._send_runs(waiting[:1], limit, outcome, self._publish_one)
                else:
                    waiting = self._send_runs(waiting, limit, outcome, self._publish)
        except Exception as error:  # keep the confirmations so far
            _logger.exception(
                "outbox %s failed; releasing the remaining messages", self.classifier.path
            )
            outcome.failed += [
                self.classifier.postpone(lane[0], error)
                for lane in waiting
                if lane and not outcome.tried([lane[0]])
            ]
        except KeyboardInterrupt as interrupt:  # re-raised after the results are written
            outcome.interrupt = interrupt
        outcome.untried += outcome.missing(claimed)

    def _send_runs(
        self, waiting: Sequence[_Lane], limit: int, outcome: BatchResults, publish: _PublishRuns
    ) -> list[_Lane]:
        """Send up to ``limit`` messages of each lane and return the lanes that can continue."""
        sendable = [lane for lane in waiting if self._has_message_to_publish(lane, outcome)]
        runs = [self._run_of(lane, limit) for lane in sendable]
        heads = [lane[0] for lane in sendable]
        token = current_send.set(SendContext(self.store, heads, self.monotonic))
        try:
            results = publish(runs) if runs else []
        finally:
            current_send.reset(token)
        return self._record_responses(sendable, results, outcome)

    def _record_responses(
        self, sent: Sequence[_Lane], results: Sequence[Sequence[object]], outcome: BatchResults
    ) -> list[_Lane]:
        """Classify the responses to one call, and return the lanes that can continue."""
        remaining = []
        unavailable = []
        for lane, responses in zip(sent, results, strict=True):
            for response in responses:
                if isinstance(response, BrokerUnavailableError):
                    unavailable.append((lane[0], response))
                    break
                if not self._classify(lane[0], response, outcome):
                    break
                lane.popleft()
            else:
                if lane:
                    remaining.append(lane)
        # Last, or each receipt would end the outage, and the next error would begin another.
        for claimed, error in unavailable:
            self._classify(claimed, error, outcome)
        return remaining

    def _classify(self, claimed: ClaimedMessage, response: object, outcome: BatchResults) -> bool:
        """Classify one response, without letting an error in that discard the other receipts."""
        try:
            return self.classifier.classify(claimed, response, outcome)
        except Exception as error:
            _logger.exception(
                "outbox %s failed; releasing the aggregate's remaining messages",
                self.classifier.path,
            )
            if not outcome.tried([claimed]):
                outcome.failed.append(self.classifier.postpone(claimed, error))
            return False

    def _has_message_to_publish(self, lane: _Lane, outcome: BatchResults) -> bool:
        """Take the local jobs from the head of a lane, and return whether the rest may be sent."""
        while lane:
            head = lane[0]
            if self.classifier.dead_letter_if_exhausted(head, outcome):
                return False
            if not self.own_work.is_local_job(head.message):
                return ends_in_lease(head, self._longest_call_seconds, self.monotonic())
            self.classifier.accept_local_job(head, outcome)
            lane.popleft()
        return False

    def _run_of(self, lane: _Lane, limit: int) -> list[OutboxMessage]:
        """Return the head of a lane and the successors that may be sent with it."""
        run = [self.own_work.to_publish(lane[0].message)]
        if (
            min(limit, len(lane)) == 1
            or _must_go_alone(lane[0])
            or self.classifier.health.is_unavailable
        ):
            return run
        now = self.monotonic()
        for successor in islice(lane, 1, limit):
            if _must_go_alone(successor) or self.own_work.is_local_job(successor.message):
                break
            if not ends_in_lease(successor, self._longest_call_seconds, now):
                break
            run.append(self.own_work.to_publish(successor.message))
        return run

    def _publish_one(self, runs: Sequence[Sequence[OutboxMessage]]) -> Sequence[Sequence[object]]:
        """Return the response to the only message."""
        ((message,),) = runs
        try:
            return [[self.publisher.publish_stored(message)]]
        except BaseException as error:  # including SystemExit
            if is_user_interrupt(error):
                raise
            return [[error]]

    def _publish(self, runs: Sequence[Sequence[OutboxMessage]]) -> Sequence[Sequence[object]]:
        """Return responses to a non-empty prefix of each run, even if the publisher misbehaves."""
        publisher, method = self.publisher, "publish_runs"
        responses: list[list[object]]
        try:
            if is_pipelined(publisher) and all(len(run) == 1 for run in runs):
                method = "publish_many"
                responses = [
                    [response] for response in publisher.publish_many([run[0] for run in runs])
                ]
            else:
                responses = [
                    list(run_responses)
                    for run_responses in cast("IRunPublisher", publisher).publish_runs(runs)
                ]
        except BaseException as error:  # including SystemExit
            if is_user_interrupt(error):
                raise
            if isinstance(error, BrokerUnavailableError):
                return [[error]] * len(runs)
            _logger.exception("outbox %s: %s raised", self.classifier.path, method)
            return _unconfirmed(runs, f"{method} raised {type(error).__name__}")
        mismatch = _mismatch(runs, responses)
        if mismatch is None:
            return responses
        _logger.error("outbox %s: %s returned %s", self.classifier.path, method, mismatch)
        return _unconfirmed(runs, f"{method} returned {mismatch}")


SendStrategy = LaneStrategy | PipelinedStrategy


def strategy_for(
    publisher: IStoredEventPublisher,
    classifier: ResultClassifier,
    monotonic: Callable[[], float],
    start: StartTask,
    store: IOutboxStore | None = None,
    *,
    own_work: IOwnWork = NO_OWN_WORK,
) -> SendStrategy:
    """Choose pipelined sends if the event manager supports them, and single sends otherwise."""
    if is_pipelined(publisher):
        return PipelinedStrategy(
            publisher=publisher,
            classifier=classifier,
            monotonic=monotonic,
            store=store,
            own_work=own_work,
        )
    return LaneStrategy(
        publisher=publisher,
        classifier=classifier,
        monotonic=monotonic,
        store=store,
        start=start,
        own_work=own_work,
    )


def _must_go_alone(claimed: ClaimedMessage) -> bool:
    """Return whether a message has failed before.

    The failure of a whole run is recorded on its first message, which may not be the cause. Its
    retry is sent without successors, so that it never uses up attempts because of them.
    """
    return claimed.failures > 0 or claimed.attempts > 0 or claimed.taken_over


def _mismatch(runs: Sequence[Sized], responses: Sequence[Sized]) -> str | None:
    """Describe why the responses cannot be matched to the messages, if they cannot."""
    if len(responses) != len(runs):
        return f"{len(responses)} results for {len(runs)} aggregates"
    for run, results in zip(runs, responses, strict=True):
        if not 0 < len(results) <= len(run):
            return f"{len(results)} results for a run of {len(run)} messages"
    return None


def _unconfirmed(runs: Sequence[Sequence[OutboxMessage]], reason: str) -> list[list[Exception]]:
    """Report every run as unconfirmed, since the failure cannot be attributed to one message."""
    return [[EventUnconfirmedError(run[0].message_id, run[0].event_type, reason)] for run in runs]
