"""The duration of the default retries, and exception groups in a retry policy."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd_app import Retry, RetryLater
from pragmatic_ddd_pytest import OutboxTester
from tests.support.durable.service import HOUR, MILLISECOND, Step, publish, rows

MINUTE = dt.timedelta(minutes=1)
DAY = 24 * HOUR


@pytest.mark.parametrize(
    ("retry", "attempts", "longest_delay"),
    [
        (Retry(), 40, HOUR),
        (attrs.evolve(Retry(), give_up_on=[KeyError]), 40, HOUR),
        (Retry(attempts=40), 40, 10 * MINUTE),
        (Retry(first_delay=MINUTE), 34, HOUR),
        (Retry(max_delay=5 * MINUTE), 345, 5 * MINUTE),
        (Retry(first_delay=DAY), 15, DAY),
        (Retry(first_delay=MILLISECOND, max_delay=MILLISECOND), 1000, MILLISECOND),
    ],
)
def test_a_policy_without_attempts_lasts_about_a_day(retry, attempts, longest_delay):
    assert retry.attempts == attempts
    assert longest_delay / 2 <= retry.delay(30) <= longest_delay


def test_the_tester_reaches_the_dead_letter_of_the_default_policy(app):
    @app.subscriber("ship")
    def ship(_: Step):
        raise ConnectionError

    with OutboxTester(app) as outbox:
        publish(app, "a1")
        outbox.advance(28 * HOUR, raise_errors=False)
        assert not outbox.dead_letters

        outbox.advance(HOUR, raise_errors=False)
        assert [failure.attempt for failure in outbox.dead_letters] == [40]


@pytest.mark.parametrize(
    ("members", "retry_in", "used_attempts"),
    [
        ([KeyError(), ExceptionGroup("nested", [KeyError()])], None, 1),
        ([OSError(), ConnectionError()], MINUTE, 0),
        ([RetryLater(MINUTE), RetryLater(HOUR)], HOUR, 0),
        ([RetryLater(MINUTE, counted=True), RetryLater(HOUR)], HOUR, 1),
        ([KeyError(), OSError()], 2 * HOUR, 1),
        ([RetryLater(MINUTE), ValueError()], 2 * HOUR, 1),
    ],
)
def test_a_group_matches_if_all_its_members_do(app, database, members, retry_in, used_attempts):
    retry = Retry(first_delay=2 * HOUR, give_up_on=[KeyError], pause_on=[OSError])

    @app.subscriber("ship", retry=retry)
    def ship(_: Step):
        raise ExceptionGroup("tasks", members)

    with OutboxTester(app) as outbox:
        publish(app, "a1")
        outbox.deliver(raise_errors=False)

        (failure,) = outbox.retries + outbox.dead_letters
        assert failure.retry_in == retry_in
        assert rows(database, "SELECT attempts FROM durable_delivery") == [(used_attempts,)]
