"""LaneStrategy: ordering, failures, leases, concurrency and Ctrl-C."""

import datetime as dt
import logging
import sys
import threading
from collections.abc import Callable

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.outbox import BrokerHealth
from pragmatic_ddd.application.outbox.sending.failure_classification import ResultClassifier
from pragmatic_ddd.application.outbox.sending.ordered import LaneStrategy, lanes
from pragmatic_ddd.application.outbox.sending.results import Batch, BatchResults
from pragmatic_ddd.errors import BrokerUnavailableError, UnknownEventTypeError
from pragmatic_ddd.ports import ClaimedMessage, OutboxMessage, PublishPath, Receipt
from pragmatic_ddd.testing.faults import (
    ScriptedPublisher,
    Step,
    fails,
    goes_unconfirmed,
    raises,
    rejects,
    returns,
    unavailable,
    waits_for,
)
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    DEADLINE,
    a_claim,
    eventually,
    seconds,
    send_all,
    simulated_ctrl_c,
)


@pytest.fixture
def publisher() -> ScriptedPublisher:
    return ScriptedPublisher(longest_call=seconds(3))


@pytest.fixture
def metrics() -> CountingMetrics:
    return CountingMetrics()


@pytest.fixture
def strategy(publisher: ScriptedPublisher, metrics: CountingMetrics) -> LaneStrategy:
    return LaneStrategy(
        publisher=publisher,
        classifier=ResultClassifier(
            health=BrokerHealth(),
            backoff=Backoff(base=seconds(1), cap=seconds(60)),
            max_attempts=10,
            metrics=metrics,
            path=PublishPath.RELAY,
        ),
        monotonic=lambda: 100.0,
    )


def never() -> bool:
    return False


def rows(claims: list[ClaimedMessage]) -> list[int]:
    return [claim.id for claim in claims]


def sent(outcome: BatchResults) -> list[int]:
    return [confirmation.claimed.id for confirmation in outcome.sent]


def test_messages_are_grouped_by_aggregate_in_their_order() -> None:
    claims = [a_claim(1, of="a"), a_claim(2, of="b"), a_claim(3, of="a"), a_claim(4, of="b")]

    assert [rows(lane) for lane in lanes(claims)] == [[1, 3], [2, 4]]


def test_a_lane_is_sent_in_order_with_its_receipts(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    outcome = strategy.send([a_claim(row) for row in (1, 2, 3)], stopped=never)

    assert publisher.delivered_ids() == ["m1", "m2", "m3"]
    assert sent(outcome) == [1, 2, 3]
    assert outcome.sent[0].receipt == "scripted: m1"
    assert len(outcome) == 3


def test_the_first_failure_stops_the_lane_and_the_rest_is_untried(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.on("m2", fails("no disk"))

    outcome = strategy.send([a_claim(row) for row in (1, 2, 3, 4)], stopped=never)

    assert sent(outcome) == [1]
    assert [failure.claimed.id for failure in outcome.failed] == [2]
    assert rows(outcome.untried) == [3, 4]
    assert [message.message_id for message in publisher.tried] == ["m1", "m2"]


def test_a_failure_carries_its_error_and_an_exponential_backoff(
    strategy: LaneStrategy, publisher: ScriptedPublisher, metrics: CountingMetrics
) -> None:
    publisher.next(fails("no disk"))

    outcome = strategy.send([a_claim(1, failures=3, attempts=3)], stopped=never)

    (failed,) = outcome.failed
    assert failed.counted
    assert failed.error.startswith("EventPublishError: broker did not confirm event m1")
    assert "no disk" in failed.error
    assert seconds(4) <= failed.retry_in <= seconds(8)
    assert metrics.count("publish_failed", path=PublishPath.RELAY, counted=True) == 1


def test_an_outage_is_not_counted(
    strategy: LaneStrategy, publisher: ScriptedPublisher, metrics: CountingMetrics
) -> None:
    publisher.next(unavailable())

    outcome = strategy.send([a_claim(1, attempts=9)], stopped=never)

    assert not outcome.failed[0].counted
    assert metrics.count("publish_failed", counted=False) == 1


def test_a_message_with_an_expired_lease_is_not_sent(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    almost_over = 100.0 + 3.0  # a send that takes the longest call would end with the lease

    outcome = strategy.send([a_claim(1, deadline=almost_over), a_claim(2)], stopped=never)

    assert publisher.tried == []
    assert rows(outcome.untried) == [1, 2]


def test_a_message_within_its_lease_is_sent(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    outcome = strategy.send([a_claim(1, deadline=103.001)], stopped=never)

    assert sent(outcome) == [1]


def test_nothing_more_is_sent_after_a_stop(strategy: LaneStrategy) -> None:
    answers = iter([False, False, True])

    outcome = strategy.send([a_claim(row) for row in (1, 2, 3)], stopped=lambda: next(answers))

    assert sent(outcome) == [1, 2]
    assert rows(outcome.untried) == [3]


@pytest.mark.parametrize("value", [None, True, "receipt", object()])
def test_only_a_receipt_confirms_a_message(
    strategy: LaneStrategy, publisher: ScriptedPublisher, value: object
) -> None:
    publisher.next(returns(value))

    outcome = strategy.send([a_claim(1)], stopped=never)

    assert not outcome.sent
    assert "instead of a receipt" in outcome.failed[0].error
    assert outcome.failed[0].counted


def test_a_final_error_is_dead_lettered_immediately(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.next(rejects("too large"))

    outcome = strategy.send([a_claim(1), a_claim(2)], stopped=never)

    assert [failure.claimed.id for failure in outcome.dead] == [1]
    assert outcome.dead[0].counted
    assert rows(outcome.untried) == [2]


def test_an_unknown_event_type_is_retried(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.next(raises(UnknownEventTypeError("shop.order.new", 2)))

    outcome = strategy.send([a_claim(1)], stopped=never)

    assert len(outcome.failed) == 1


@pytest.mark.parametrize(("attempts", "is_dead"), [(8, False), (9, True), (10, True)])
def test_a_message_is_dead_lettered_on_its_last_attempt(
    strategy: LaneStrategy, publisher: ScriptedPublisher, attempts: int, is_dead: bool
) -> None:
    publisher.next(fails())

    outcome = strategy.send([a_claim(1, attempts=attempts)], stopped=never)

    assert len(publisher.tried) == 1
    assert bool(outcome.dead) is is_dead
    assert bool(outcome.failed) is not is_dead


def test_expired_row_at_max_attempts_is_dead_lettered(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    lane = [a_claim(1, attempts=10, taken_over=True), a_claim(2)]

    outcome = strategy.send(lane, stopped=never)

    assert publisher.tried == []
    (dead,) = outcome.dead
    assert not dead.counted, "the expired lease was counted when the row was taken over"
    assert "lease expired after 10 attempts" in dead.error
    assert rows(outcome.untried) == [2]


def test_expired_row_below_max_attempts_is_sent(strategy: LaneStrategy) -> None:
    outcome = strategy.send([a_claim(1, attempts=9, taken_over=True)], stopped=never)

    assert sent(outcome) == [1]


def test_unexpired_row_at_max_attempts_is_sent(strategy: LaneStrategy) -> None:
    """The limit may have been lowered since the last attempt, so it gets one more."""
    outcome = strategy.send([a_claim(1, attempts=10)], stopped=never)

    assert sent(outcome) == [1]


def exits(_: OutboxMessage, __: Callable[[], Receipt]) -> Receipt:
    sys.exit("a subscriber wants to leave")


@pytest.mark.parametrize("step", [raises(ZeroDivisionError("a bug")), exits])
def test_code_that_breaks_the_contract_fails_its_own_message_only(
    strategy: LaneStrategy,
    publisher: ScriptedPublisher,
    caplog: pytest.LogCaptureFixture,
    step: Step,
) -> None:
    publisher.on("m1", step)

    outcome = send_all(strategy, [a_claim(1, of="a"), a_claim(2, of="b")], stopped=never)

    assert [failure.claimed.id for failure in outcome.failed] == [1]
    assert sent(outcome) == [2]
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert record.exc_info, "with its traceback"


def test_a_failure_that_does_not_count_is_logged_too_unless_it_is_an_outage(
    strategy: LaneStrategy, publisher: ScriptedPublisher, caplog: pytest.LogCaptureFixture
) -> None:
    publisher.on("m1", goes_unconfirmed())

    strategy.send([a_claim(1)], stopped=never)

    (record,) = caplog.records
    assert "m1" in record.getMessage()
    assert "failed (not counted), 0 of 10 attempts used" in record.getMessage()
    caplog.clear()
    with publisher.always(unavailable()):
        for number in range(2, 5):
            strategy.send([a_claim(number)], stopped=never)
    (record,) = caplog.records
    assert (
        "cannot send, messages wait in the outbox: broker is not available" in record.getMessage()
    )


def interrupts(_: OutboxMessage, __: Callable[[], Receipt]) -> Receipt:
    raise KeyboardInterrupt


def test_ctrl_c_stops_every_aggregate_and_keeps_the_confirmed_results(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.on("m2", interrupts)
    claims = [a_claim(1, of="a"), a_claim(2, of="a"), a_claim(3, of="a"), a_claim(4, of="b")]

    outcome = send_all(strategy, claims, stopped=never)

    assert isinstance(outcome.interrupt, KeyboardInterrupt)
    assert sent(outcome) == [1]
    assert rows(outcome.untried) == [2, 3, 4]
    assert len(outcome) == 4


def test_ctrl_c_waits_for_the_send_in_another_thread(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.side_by_side = 2
    both_send = threading.Barrier(2)
    is_interrupted = threading.Event()

    def step(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        both_send.wait(DEADLINE.total_seconds())
        if threading.current_thread() is threading.main_thread():
            is_interrupted.set()
            raise KeyboardInterrupt
        assert is_interrupted.wait(DEADLINE.total_seconds())
        return confirm()

    with publisher.always(step):
        outcome = send_all(strategy, [a_claim(1, of="a"), a_claim(2, of="b")], stopped=never)

    assert outcome.interrupt is not None
    assert (len(outcome.sent), len(outcome.untried)) == (1, 1)


def test_ctrl_c_while_joining_another_thread_still_waits_for_it(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.side_by_side = 2
    both_send = threading.Barrier(2)

    def step(message: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        both_send.wait(DEADLINE.total_seconds())
        if threading.current_thread() is not threading.main_thread():
            user.presses()
            user.sees_main_wait()
        return confirm()

    with simulated_ctrl_c() as user, publisher.always(step):
        outcome = send_all(strategy, [a_claim(1, of="a"), a_claim(2, of="b")], stopped=never)

    assert outcome.interrupt is not None
    assert (len(outcome.sent), len(outcome.untried)) == (2, 0)


def test_aggregates_are_sent_concurrently_if_the_publisher_allows_it(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.side_by_side = 3
    together = threading.Barrier(3)

    def meets(_: OutboxMessage, confirm: Callable[[], Receipt]) -> Receipt:
        together.wait(DEADLINE.total_seconds())
        return confirm()

    with publisher.always(meets):
        outcome = send_all(strategy, [a_claim(row, of=str(row)) for row in range(6)], stopped=never)

    assert sorted(sent(outcome)) == list(range(6))


def test_concurrency_does_not_exceed_the_publishers_limit(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.side_by_side = 2
    gate = threading.Event()
    results: list[BatchResults] = []

    def run() -> None:
        claims = [a_claim(row, of=str(row)) for row in range(5)]
        results.append(send_all(strategy, claims, stopped=never))

    with publisher.always(waits_for(gate)):
        thread = threading.Thread(target=run)
        thread.start()
        eventually(lambda: len(publisher.tried) == 2)
        assert len(publisher.tried) == 2
        gate.set()
        thread.join(DEADLINE.total_seconds())

    assert len(results[0].sent) == 5


def test_an_error_in_classifying_a_failure_loses_no_message(
    strategy: LaneStrategy, publisher: ScriptedPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(ResultClassifier, "_log_failure", broken)
    publisher.on("m2", fails())

    outcome = send_all(
        strategy, [a_claim(1, of="a"), a_claim(2, of="a"), a_claim(3, of="b")], stopped=never
    )

    assert sent(outcome) == [1, 3]
    assert [failure.claimed.id for failure in outcome.failed] == [2], "not sent again and again"


def test_sending_continues_with_fewer_threads_if_no_more_can_be_started(
    strategy: LaneStrategy,
    publisher: ScriptedPublisher,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def refuse(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    publisher.side_by_side = 4
    monkeypatch.setattr(threading.Thread, "start", refuse)

    outcome = send_all(strategy, [a_claim(row, of=str(row)) for row in range(5)], stopped=never)

    assert len(outcome.sent) == 5
    assert "cannot start more threads" in caplog.text


class UnspeakableError(Exception):
    """An error whose ``str()`` raises."""

    def __str__(self) -> str:
        raise RuntimeError("no text")


def test_an_error_whose_str_raises_uses_an_attempt(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    publisher.on("m2", raises(UnspeakableError()))

    outcome = strategy.send([a_claim(1), a_claim(2), a_claim(3)], stopped=never)

    assert sent(outcome) == [1]
    assert rows(outcome.untried) == [3]
    (failed,) = outcome.failed
    assert failed.counted
    assert failed.error == "UnspeakableError, whose text raises RuntimeError"


def test_an_error_between_two_sends_defers_the_remaining_messages(strategy: LaneStrategy) -> None:
    answers = iter([False])

    outcome = strategy.send([a_claim(1), a_claim(2), a_claim(3)], stopped=lambda: next(answers))

    assert sent(outcome) == [1]
    (failed,) = outcome.failed
    assert failed.claimed.id == 2
    assert not failed.counted
    assert failed.retry_in > seconds(0)
    assert rows(outcome.untried) == [3]


def test_an_interrupt_raised_in_a_thread_does_not_end_it(
    strategy: LaneStrategy, publisher: ScriptedPublisher
) -> None:
    def interrupt(_: OutboxMessage, __: Callable[[], Receipt]) -> Receipt:
        raise KeyboardInterrupt

    publisher.on("m1", interrupt)
    outcomes: list[BatchResults] = []
    thread = threading.Thread(
        target=lambda: outcomes.append(strategy.send([a_claim(1)], stopped=never))
    )
    thread.start()
    thread.join(DEADLINE.total_seconds())

    assert [failure.claimed.id for outcome in outcomes for failure in outcome.failed] == [1]


def test_ctrl_c_between_two_aggregates_loses_no_message(
    strategy: LaneStrategy, monkeypatch: pytest.MonkeyPatch
) -> None:
    take = Batch.take
    left = iter([False, True])

    def interrupted(batch: Batch) -> list[ClaimedMessage] | None:
        if next(left):
            raise KeyboardInterrupt
        return take(batch)

    monkeypatch.setattr(Batch, "take", interrupted)
    claims = [a_claim(row, of=str(row)) for row in (1, 2, 3)]

    outcome = send_all(strategy, claims, stopped=never)

    assert outcome.interrupt is not None
    assert sent(outcome) == [1]
    assert rows(outcome.untried) == [2, 3]


@attrs.define
class OddPublisher:
    said: object
    longest_call: dt.timedelta = dt.timedelta(seconds=3)

    @property
    def side_by_side(self) -> int:
        if isinstance(self.said, Exception):
            raise self.said
        return self.said  # type: ignore[return-value]  # wrong on purpose

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        return Receipt(message.message_id)


@pytest.mark.parametrize("said", [None, "4", 0, -1, RuntimeError("not connected yet")])
def test_messages_are_sent_despite_an_invalid_concurrency_limit(
    said: object, caplog: pytest.LogCaptureFixture
) -> None:
    strategy = LaneStrategy(
        publisher=OddPublisher(said),
        classifier=ResultClassifier(
            health=BrokerHealth(),
            backoff=Backoff(base=seconds(1), cap=seconds(60)),
            max_attempts=10,
            metrics=CountingMetrics(),
            path=PublishPath.EAGER,
        ),
        monotonic=lambda: 100.0,
    )
    claims = [a_claim(number, of=str(number)) for number in (1, 2, 3)]

    outcome = send_all(strategy, claims, stopped=lambda: False)

    assert len(outcome.sent) == 3
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == (0 if isinstance(said, int) else 1)


def test_an_outage_in_process_does_not_mention_a_broker():
    error = BrokerUnavailableError("e-1", "in-process", "connection lost")

    assert str(error) == "event e-1 was not delivered in-process: connection lost"
