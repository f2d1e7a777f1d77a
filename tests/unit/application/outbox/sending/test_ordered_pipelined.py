"""PipelinedStrategy: many aggregates per call, each in order and isolated from the others."""

import datetime as dt
import logging
from collections.abc import Sequence
from typing import cast

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.outbox import BrokerHealth, OutboxRelay
from pragmatic_ddd.application.outbox.sending.failure_classification import ResultClassifier
from pragmatic_ddd.application.outbox.sending.ordered import PipelinedStrategy
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import IPipelinedEventPublisher, OutboxMessage, PublishPath, Receipt
from pragmatic_ddd.ports.outbox_message import ClaimedMessage
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.outbox_builders import a_claim, seconds, send_all


@attrs.define
class PipelinedPublisher(IPipelinedEventPublisher):
    """Confirms every message, except those with an entry in ``answers``."""

    answers: dict[str, object] = attrs.field(factory=dict)
    waves: list[list[str]] = attrs.field(factory=list)
    forgets: int = 0

    @property
    def longest_call(self) -> dt.timedelta:
        return seconds(3)

    @property
    def side_by_side(self) -> int:
        return 1

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        raise AssertionError("one by one")

    def publish_many(self, messages: Sequence[OutboxMessage]) -> Sequence[Receipt | Exception]:
        ids = [message.message_id for message in messages]
        self.waves.append(ids)
        answers = [
            self.answers.get(message_id, Receipt(f"receipt of {message_id}")) for message_id in ids
        ]
        for answer in answers:
            if isinstance(answer, KeyboardInterrupt):
                raise answer
        return cast("list[Receipt | Exception]", answers[self.forgets :])


@pytest.fixture
def publisher() -> PipelinedPublisher:
    return PipelinedPublisher()


@pytest.fixture
def strategy(publisher: PipelinedPublisher) -> PipelinedStrategy:
    classifier = ResultClassifier(
        health=BrokerHealth(),
        backoff=Backoff(base=seconds(1), cap=seconds(60)),
        max_attempts=10,
        metrics=CountingMetrics(),
        path=PublishPath.RELAY,
    )
    return PipelinedStrategy(publisher=publisher, classifier=classifier, monotonic=lambda: 100.0)


def never() -> bool:
    return False


def two_aggregates() -> list[ClaimedMessage]:
    """Rows 1 to 3 of one aggregate, and 4 to 5 of another one."""
    return [a_claim(row, of="a" if row < 4 else "b") for row in range(1, 6)]


def rows(outcome: BatchResults) -> tuple[list[int], list[int], list[int], list[int]]:
    """Return the rows sent, failed, dead and untried."""
    return (
        sorted(confirmation.claimed.id for confirmation in outcome.sent),
        sorted(failure.claimed.id for failure in outcome.failed),
        sorted(failure.claimed.id for failure in outcome.dead),
        sorted(claim.id for claim in outcome.untried),
    )


def id_of(row: int) -> str:
    return a_claim(row).message.message_id


def test_each_call_has_the_next_message_of_each_aggregate(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert publisher.waves == [[id_of(1), id_of(4)], [id_of(2), id_of(5)], [id_of(3)]]
    assert rows(outcome) == ([1, 2, 3, 4, 5], [], [], [])
    assert outcome.is_confirmed


def test_a_failure_releases_only_the_rest_of_its_aggregate(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    publisher.answers[id_of(1)] = EventPublishError(id_of(1), "topic", "not now")

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([4, 5], [1], [], [2, 3])


def test_a_permanently_rejected_message_is_dead_lettered(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    publisher.answers[id_of(5)] = EventRejectedError(id_of(5), "topic", "too large")

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([1, 2, 3, 4], [], [5], [])


@pytest.mark.parametrize("answer", [None, "ok", ValueError("a bug"), SystemExit(1)])
def test_only_a_receipt_confirms_a_message(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher, answer: object
) -> None:
    publisher.answers[id_of(4)] = answer

    assert rows(send_all(strategy, two_aggregates(), stopped=never)) == ([1, 2, 3], [4], [], [5])


def test_a_wrong_number_of_results_confirms_nothing(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    publisher.forgets = 1

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([], [1, 4], [], [2, 3, 5])
    assert EventUnconfirmedError.__name__ in outcome.failed[0].error


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("a bug"),
        EventRejectedError("one of them", "topic", "too large"),
        BrokerUnavailableError("one of them", "topic", "refused"),
    ],
)
def test_a_call_that_raises_confirms_nothing_and_uses_no_attempt(
    strategy: PipelinedStrategy,
    publisher: PipelinedPublisher,
    error: Exception,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def breaks(_: object, __: object) -> Sequence[Receipt | Exception]:
        raise error

    monkeypatch.setattr(PipelinedPublisher, "publish_many", breaks)

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([], [1, 4], [], [2, 3, 5])
    assert not any(failure.counted for failure in outcome.failed)


def test_ctrl_c_keeps_confirmed_messages_and_releases_the_rest(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    publisher.answers[id_of(2)] = KeyboardInterrupt()

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([1, 4], [], [], [2, 3, 5])
    assert outcome.interrupt is not None


def test_no_further_batch_is_sent_after_a_stop(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    outcome = send_all(strategy, two_aggregates(), stopped=lambda: len(publisher.waves) == 1)

    assert rows(outcome) == ([1, 4], [], [], [2, 3, 5])


def test_a_message_whose_lease_could_expire_is_released(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    late = [attrs.evolve(claim, deadline=103.0) for claim in two_aggregates()[:3]]

    outcome = send_all(strategy, [*late, *two_aggregates()[3:]], stopped=never)

    assert publisher.waves == [[id_of(4)], [id_of(5)]]
    assert rows(outcome) == ([4, 5], [], [], [1, 2, 3])


def test_expired_row_at_max_attempts_is_dead_lettered(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    spent = attrs.evolve(a_claim(1, of="a"), taken_over=True, attempts=10)

    outcome = send_all(strategy, [spent, *two_aggregates()[1:]], stopped=never)

    assert publisher.waves == [[id_of(4)], [id_of(5)]]
    assert rows(outcome) == ([4, 5], [], [1], [2, 3])


def test_an_error_in_classifying_a_failure_loses_nothing(
    strategy: PipelinedStrategy,
    publisher: PipelinedPublisher,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(type(strategy.classifier), "_log_failure", broken)
    publisher.answers[id_of(1)] = EventPublishError(id_of(1), "topic", "not now")

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert rows(outcome) == ([4, 5], [1], [], [2, 3])
    assert [record.levelno for record in caplog.records].count(logging.ERROR) == 1


def test_the_relay_uses_publish_many_if_available(publisher: PipelinedPublisher) -> None:
    store = InMemoryOutboxStore(SettableClock())
    store.store([a_message(f"m{number}", of=str(number % 2)) for number in range(4)])

    done = OutboxRelay(store=store, publisher=publisher).run_once()

    assert done.sent == 4
    assert publisher.waves == [["m0", "m1"], ["m2", "m3"]]


def test_a_clock_that_cannot_be_read_loses_nothing(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    def breaks() -> float:
        raise OSError("no clock")

    blind = attrs.evolve(strategy, monotonic=breaks)

    assert rows(send_all(blind, two_aggregates(), stopped=never)) == (
        [],
        [1, 4],
        [],
        [2, 3, 5],
    )
    assert publisher.waves == []


def test_a_message_whose_result_cannot_be_classified_is_postponed(
    strategy: PipelinedStrategy, publisher: PipelinedPublisher
) -> None:
    class UnclassifiableError(EventPublishError):
        @property
        def retryable(self) -> bool:
            raise RuntimeError("a bug in the adapter")

    publisher.answers[id_of(1)] = UnclassifiableError(id_of(1), "topic", "not now")

    outcome = send_all(strategy, two_aggregates(), stopped=never)

    assert [(failure.claimed.id, failure.counted) for failure in outcome.failed] == [(1, False)]
    assert [delivered.claimed.id for delivered in outcome.sent] == [4, 5]


def test_a_busy_broker_causes_one_outage_for_a_batch(
    publisher: PipelinedPublisher, strategy: PipelinedStrategy, caplog: pytest.LogCaptureFixture
) -> None:
    claims = [a_claim(row, of=str(row)) for row in range(1, 7)]
    for claim in claims[::2]:
        message_id = claim.message.message_id
        publisher.answers[message_id] = BrokerUnavailableError(message_id, "orders", "busy")

    outcome = strategy.send_batch(strategy.batch_of(claims, never))

    assert [sent.claimed.id for sent in outcome.sent] == [2, 4, 6]
    assert [failed.counted for failed in outcome.failed] == [False] * 3
    assert strategy.classifier.health.is_unavailable
    assert caplog.text.count("cannot send") == 1
