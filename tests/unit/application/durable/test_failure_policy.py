"""Whether a failure leads to a retry, a wait that uses no attempt, or a dead letter."""

import threading

import pytest

from pragmatic_ddd.application.durable.config import Retry, RetryLater
from pragmatic_ddd.application.durable.failure_policy import FailurePolicy
from pragmatic_ddd.errors import (
    BroadcastSendError,
    BrokerUnavailableError,
    ClaimLostError,
    EventRejectedError,
    HandlerTimeoutError,
    InboxUnavailableError,
    UnplacedEventError,
)
from tests.unit.application.durable.builders import (
    a_delivery,
    delay_without_jitter,
    describe,
    seconds,
)


def a_policy(**retry_options):
    return FailurePolicy(Retry(**retry_options), delay_without_jitter, threading.Event())


def a_failed_broadcast(cause):
    error = BroadcastSendError("price", "m1", "not sent")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "attempts_used", "expected"),
    [
        (ValueError(), 0, "retry 1 s"),
        (ValueError(), 2, "retry 4 s"),
        (ValueError(), 3, "dead letter"),
        (ValueError(), 9, "dead letter"),
        (KeyError(), 0, "dead letter"),
        (UnplacedEventError("ship", "a1", "no position"), 0, "dead letter"),
        (UnplacedEventError("ship", "a0", "no position"), 0, "retry 1 s"),
        (RetryLater(seconds(90)), 0, "wait 90 s"),
        (RetryLater(seconds(90)), 3, "wait 90 s"),
        (RetryLater(seconds(0)), 0, "wait 0.01 s"),
        (RetryLater(seconds(90), counted=True), 2, "retry 90 s"),
        (RetryLater(seconds(90), counted=True), 3, "dead letter"),
    ],
)
def test_the_error_and_the_used_attempts_decide_the_result(error, attempts_used, expected):
    policy = a_policy(attempts=4, give_up_on=[LookupError])
    delivery = a_delivery("a1", attempts=attempts_used, failures=attempts_used + 20)

    assert describe(policy.own_failure(delivery, error)) == expected


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (InboxUnavailableError("down"), True),
        (ClaimLostError("taken over"), True),
        (BrokerUnavailableError("e1", "orders", "down"), True),
        (a_failed_broadcast(BrokerUnavailableError("e1", "orders", "down")), True),
        (a_failed_broadcast(EventRejectedError("e1", "orders", "too large")), False),
        (HandlerTimeoutError("too slow"), False),
        (ConnectionError(), False),
    ],
)
def test_only_the_librarys_own_connections_count_as_an_outage(error, is_outage):
    assert a_policy().is_outage_or_shutdown(error) is is_outage


def test_no_error_is_the_events_fault_once_the_shutdown_has_stopped_waiting():
    policy = a_policy()
    policy.wait_ended.set()

    assert policy.is_outage_or_shutdown(ValueError())


@pytest.mark.parametrize(
    ("attempts", "failures", "expected"),
    [(0, 0, "wait 0.5 s"), (5, 5, "wait 0.5 s"), (5, 7, "wait 2 s"), (0, 100, "wait 30 s")],
)
def test_a_wait_grows_with_the_failures_that_used_no_attempt(attempts, failures, expected):
    delivery = a_delivery(attempts=attempts, failures=failures)

    assert describe(a_policy().waiting(delivery)) == expected


@pytest.mark.parametrize(("first_delay", "expected"), [(5, "wait 5 s"), (600, "wait 60 s")])
def test_a_pause_names_its_error_and_probes_within_a_minute(first_delay, expected):
    probe = a_policy(first_delay=seconds(first_delay)).pause(ConnectionError("refused"))

    assert describe(probe) == expected
    assert probe.error == "ConnectionError: refused"


@pytest.mark.parametrize(
    ("failures", "expected"), [(0, "wait 1 s"), (3, "wait 8 s"), (50, "wait 60 s")]
)
def test_an_event_backs_off_during_a_pause_without_using_attempts(failures, expected):
    assert describe(a_policy(attempts=1).during_pause(a_delivery(failures=failures))) == expected
