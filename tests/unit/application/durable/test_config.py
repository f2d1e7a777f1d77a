"""The settings of subscribers, and their retry policy."""

import datetime as dt

import pytest

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource
from pragmatic_ddd.application.durable.config import DurableConfig, Retry, RetryLater, backoff_of
from tests.unit.application.durable.builders import seconds


@pytest.mark.parametrize(
    ("outbox", "durable", "days"),
    [("1d", None, 7), ("30d", None, 30), ("36500d", None, 3650), ("30d", "7d", 7)],
)
def test_an_unset_retention_follows_the_outbox(monkeypatch, outbox, durable, days):
    monkeypatch.setenv("OUTBOX_RETENTION", outbox)
    if durable:
        monkeypatch.setenv("DURABLE_RETENTION", durable)

    assert DurableConfig.bind(EnvironmentConfigurationSource()).retention == dt.timedelta(days=days)


@pytest.mark.parametrize(
    ("options", "longest"),
    [({}, 600), ({"first_delay": seconds(3600)}, 3600), ({"max_delay": seconds(5)}, 5)],
    ids=["default", "long first delay", "max_delay"],
)
def test_with_attempts_a_backoff_ends_at_ten_minutes_by_default(options, longest):
    retry = Retry(attempts=15, **options)

    assert backoff_of(retry).longest_delay(100) == seconds(longest)
    assert seconds(longest / 2) <= retry.delay(100) <= seconds(longest)


@pytest.mark.parametrize(
    ("error", "pauses"),
    [
        (OSError(), True),
        (ConnectionError(), False),
        (ConnectionResetError(), False),
        (ConnectionRefusedError(), True),
        (ValueError(), False),
    ],
    ids=repr,
)
def test_the_more_specific_class_decides_between_a_pause_and_a_dead_letter(error, pauses):
    retry = Retry(pause_on=[OSError, ConnectionRefusedError], give_up_on=[ConnectionError])

    assert retry.pauses(error) is pauses


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"first_delay": seconds(2), "max_delay": seconds(1)}, ValueError, "at least first_delay"),
        ({"give_up_on": [KeyError], "pause_on": [KeyError]}, ValueError, "KeyError in either"),
        ({"give_up_on": KeyError}, TypeError, "lists of exception classes"),
        ({"pause_on": [KeyError()]}, TypeError, "lists of exception classes"),
        ({"pause_on": [SystemExit]}, TypeError, "lists of exception classes"),
    ],
)
def test_an_invalid_retry_policy_is_rejected(options, error, message):
    with pytest.raises(error, match=message):
        Retry(**options)


def test_a_postponement_into_the_past_has_no_delay():
    assert RetryLater(seconds(-5)).after == seconds(0)


@pytest.mark.parametrize(
    ("after", "counted", "error", "message"),
    [
        (5, False, TypeError, "after"),
        (seconds(5), "yes", TypeError, "counted"),
        (seconds(5), 3, TypeError, "counted"),
        (dt.timedelta(days=3651), False, ValueError, "at most 3650 days"),
    ],
)
def test_an_invalid_postponement_is_rejected(after, counted, error, message):
    with pytest.raises(error, match=message):
        RetryLater(after, counted=counted)
