"""Backoff, retries and dead-lettering of received messages."""

import datetime as dt
import logging

import pytest

from pragmatic_ddd.application.events import (
    Failure,
    Outcome,
    Redeliveries,
    SubscriberOutcome,
    SubscribersFailedError,
    report_dead_letter,
    report_failed_try,
    retries,
)
from pragmatic_ddd.ports import Subscriber

WHERE = "record shop-events/0@4"
REDELIVERIES = Redeliveries(max_attempts=3)
LOGGER = logging.getLogger("tests.failure_report")


class WordlessError(Exception):
    def __str__(self) -> str:
        raise ValueError


NESTED = ExceptionGroup(
    "outer",
    [OSError("a"), ExceptionGroup("inner", [OSError("a"), WordlessError()]), TimeoutError()],
)
MEMBERS = "OSError: a; WordlessError, whose __str__ raised ValueError; TimeoutError"


def a_failure(error: BaseException, attempts: int = 1) -> Failure:
    return Failure(error, attempts=attempts)


def failed_at(code: str, error: Exception) -> SubscribersFailedError:
    subscriber = Subscriber(code=code, event_type="shop.order.paid", handler=print)
    outcome = SubscriberOutcome(subscriber, Outcome.FAILED, error)
    return SubscribersFailedError("shop.order.paid", "event-7", [outcome])


def test_one_line_names_the_event_the_subscriber_and_the_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    error = failed_at("mail", ConnectionError("no\n  answer"))

    report_failed_try(LOGGER, WHERE, a_failure(error), REDELIVERIES)
    report_dead_letter(LOGGER, WHERE, a_failure(error, attempts=3))

    cause = "event shop.order.paid event-7 failed in subscriber mail: ConnectionError: no answer"
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("WARNING", f"{WHERE} failed on attempt 1 of 3 and will be retried: {cause}"),
        ("ERROR", f"{WHERE} was dead-lettered after 3 attempt(s): {cause}"),
    ]


def test_the_traceback_is_logged_on_the_first_and_last_attempt(
    caplog: pytest.LogCaptureFixture,
) -> None:
    error = ValueError("not yet")
    for attempts in (1, 2, 3):
        report_failed_try(LOGGER, WHERE, a_failure(error, attempts), REDELIVERIES)
    report_dead_letter(LOGGER, WHERE, a_failure(error, attempts=4))

    assert [bool(record.exc_info) for record in caplog.records] == [True, False, False, True]


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (ValueError("a"), ": ValueError: a"),
        (ValueError(), ": ValueError"),
        (WordlessError(), ": WordlessError, whose __str__ raised ValueError"),
        (
            failed_at("mail", WordlessError()),
            ": SubscribersFailedError, whose __str__ raised ValueError",
        ),
        (ValueError("a\x1b[2K"), r": ValueError: a\x1b[2K"),
        (NESTED, f": ExceptionGroup: outer (3 sub-exceptions): {MEMBERS}"),
        (ValueError("x" * 5000), f": ValueError: {'x' * 988}…"),
    ],
)
def test_any_error_message_can_be_logged(
    caplog: pytest.LogCaptureFixture, error: Exception, said: str
) -> None:
    report_dead_letter(LOGGER, WHERE, a_failure(error))

    (record,) = caplog.records
    assert record.getMessage() == f"{WHERE} was dead-lettered after 1 attempt(s){said}"


class Clock:
    now = 1000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(retries, "time", clock)
    return clock


def test_a_message_waits_longer_after_each_failure_up_to_a_cap(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=10, longest_pause=dt.timedelta(seconds=5))
    pauses = []
    for _ in range(5):
        redeliveries.failed("m1", ValueError(), is_final=False)
        begun = clock.now
        while redeliveries.is_waiting("m1"):
            clock.now += 0.5
        pauses.append(clock.now - begun)

    assert pauses == [1, 2, 4, 5, 5]


def test_a_first_pause_of_zero_retries_at_once(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=3, first_pause=dt.timedelta())

    redeliveries.failed("m1", ValueError(), is_final=False)

    assert not redeliveries.is_waiting("m1")


def test_a_message_that_has_not_failed_does_not_wait() -> None:
    assert not Redeliveries(max_attempts=1).is_waiting("m1")


def test_retries_are_exhausted_after_the_last_attempt(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=2)

    assert not redeliveries.is_last_try("m1")
    redeliveries.failed("m1", ValueError("first"), is_final=False)
    assert redeliveries.given_up("m1") is None
    assert redeliveries.is_last_try("m1")
    redeliveries.failed("m1", ValueError("second"), is_final=False)

    failure = redeliveries.given_up("m1")
    assert failure is not None
    assert failure.attempts == 2
    assert str(failure.error) == "second"


def test_a_final_error_exhausts_retries_immediately(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=10)

    assert redeliveries.failed("m1", ValueError(), is_final=True).is_final


def test_postponing_a_message_uses_no_attempt(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=1)
    failure = redeliveries.failed("m1", ValueError(), is_final=False)
    clock.now += 1.5
    assert not redeliveries.is_waiting("m1")

    redeliveries.postpone(failure)

    assert redeliveries.is_waiting("m1")
    assert failure.attempts == 1


def test_a_settled_message_is_forgotten(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=1)
    redeliveries.failed("m1", ValueError(), is_final=False)

    redeliveries.settled("m1")
    redeliveries.settled("never seen")

    assert not redeliveries.is_waiting("m1")
    assert redeliveries.given_up("m1") is None


def test_the_number_of_abandoned_failures_is_limited(clock: Clock) -> None:
    redeliveries = Redeliveries(max_attempts=2)
    for number in range(1500):
        redeliveries.failed(f"m{number}", ValueError(), is_final=False)
    clock.now += 2 * 3600

    redeliveries.failed("new", ValueError(), is_final=False)

    assert list(redeliveries.failures()) == [*(f"m{number}" for number in range(501, 1500)), "new"]


def test_the_dead_letter_log_names_the_groups_topic(caplog):
    report_dead_letter(LOGGER, WHERE, a_failure(ValueError("no shelf")), group="shop")

    assert f"{WHERE} was dead-lettered to shop-dead-letter after 1 attempt(s)" in caplog.text


def test_a_long_error_in_a_subscribers_group_does_not_hide_the_others() -> None:
    group = ExceptionGroup("two", [ValueError("x" * 5000), KeyError(7)])

    assert retries.error_line(failed_at("mail", group)).endswith("x…; KeyError: 7")


def test_a_large_group_keeps_the_length_limit() -> None:
    group = ExceptionGroup("many", [ValueError(number) for number in range(1000)])

    assert len(retries.error_line(group)) == len(retries.error_line(ValueError("x" * 5000)))
