"""BrokerHealth: which failures count as attempts, probing and ramping up."""

import logging

import attrs
import pytest

from pragmatic_ddd.application.outbox import BrokerHealth
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    OutboxSchemaError,
)
from tests.support.outbox_builders import seconds


@attrs.define
class Seconds:
    """A monotonic clock that a test moves."""

    reading: float = 1000.0

    def __call__(self) -> float:
        return self.reading


@pytest.fixture
def now() -> Seconds:
    return Seconds()


@pytest.fixture
def health(now: Seconds) -> BrokerHealth:
    return BrokerHealth(monotonic=now)


def unavailable(message_id: str = "m") -> BrokerUnavailableError:
    return BrokerUnavailableError(message_id, "topic", "connection refused")


def unconfirmed(message_id: str = "m") -> EventUnconfirmedError:
    return EventUnconfirmedError(message_id, "topic", "no answer")


def fail_probe(health: BrokerHealth, now: Seconds) -> float:
    """Fail the next probe, and return the backoff before it."""
    pause = health.probe_in.total_seconds()
    now.reading += pause
    assert health.acquire_permits(200) == 1
    health.failed("probe", unavailable())
    return pause


def test_the_broker_is_initially_assumed_available(health: BrokerHealth) -> None:
    assert not health.is_unavailable
    assert health.probe_in == seconds(0)
    assert health.acquire_permits(200) == 200


def test_an_outage_uses_no_attempt(health: BrokerHealth) -> None:
    assert not health.failed("m", unavailable())
    health.confirmed()
    assert not health.failed("m", unavailable())


@pytest.mark.parametrize("kind", [EventPublishError, EventRejectedError])
def test_a_message_error_uses_an_attempt_and_is_not_an_outage(
    health: BrokerHealth, kind: type[EventPublishError]
) -> None:
    for _ in range(10):
        assert health.failed("m", kind("m", "topic", "refused"))

    assert not health.is_unavailable
    assert health.failed("m", ValueError("a bug"))


def test_a_missing_response_uses_no_attempt_while_nothing_else_is_confirmed(
    health: BrokerHealth,
) -> None:
    for _ in range(20):
        assert not health.failed("m", unconfirmed())


def test_a_missing_response_uses_an_attempt_if_another_message_was_confirmed_meanwhile(
    health: BrokerHealth,
) -> None:
    assert not health.failed("m", unconfirmed())
    health.confirmed()

    assert health.failed("m", unconfirmed())
    assert not health.failed("m", unconfirmed()), "nothing was confirmed since that try"


def test_the_first_missing_response_uses_no_attempt(health: BrokerHealth) -> None:
    health.confirmed()

    assert not health.failed("m", unconfirmed())


def test_the_number_of_tracked_messages_is_limited(health: BrokerHealth) -> None:
    health.failed("first", unconfirmed())
    for number in range(10_000):
        health.failed(f"m{number}", unconfirmed())
    health.confirmed()

    assert not health.failed("first", unconfirmed()), "its first try is forgotten"
    assert health.failed("m9999", unconfirmed())


def test_three_consecutive_missing_responses_are_an_outage(health: BrokerHealth) -> None:
    health.failed("a", unconfirmed())
    health.failed("b", unconfirmed())
    assert not health.is_unavailable

    health.failed("c", unconfirmed())

    assert health.is_unavailable


def test_a_confirmation_resets_the_count_of_missing_responses(health: BrokerHealth) -> None:
    for _ in range(5):
        health.failed("a", unconfirmed())
        health.failed("b", unconfirmed())
        health.confirmed()

    assert not health.is_unavailable


def test_in_an_outage_there_is_one_probe_at_a_time(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())
    assert health.acquire_permits(200) == 0

    now.reading += health.probe_in.total_seconds()

    assert health.acquire_permits(200) == 1
    assert health.acquire_permits(200) == 0
    assert health.probe_in == seconds(30), "unless the probe's result arrives first"


def test_a_probe_without_a_result_is_replaced_after_a_timeout(
    health: BrokerHealth, now: Seconds
) -> None:
    health.failed("m", unavailable())
    now.reading += health.probe_in.total_seconds()
    health.acquire_permits(200)

    now.reading += 30

    assert health.acquire_permits(200) == 1


def test_an_unused_probe_is_available_again(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())
    now.reading += health.probe_in.total_seconds()
    health.acquire_permits(200)

    health.release_probe()

    assert health.acquire_permits(200) == 1


def test_releasing_a_probe_that_was_not_taken_has_no_effect(health: BrokerHealth) -> None:
    health.failed("m", unavailable())

    health.release_probe()

    assert health.acquire_permits(200) == 0


def test_a_rejected_probe_allows_the_next_probe_immediately(
    health: BrokerHealth, now: Seconds
) -> None:
    health.failed("m", unavailable())
    now.reading += health.probe_in.total_seconds()
    health.acquire_permits(200)

    assert health.failed("poison", EventRejectedError("poison", "topic", "too large"))

    assert health.is_unavailable
    assert health.acquire_permits(200) == 1


def test_probes_back_off_to_thirty_seconds(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())

    pauses = [fail_probe(health, now) for _ in range(10)]

    for pause, full in zip(pauses, [1, 2, 4, 8, 16, 30, 30, 30, 30, 30], strict=True):
        assert full / 2 <= pause <= full


def test_failures_of_in_flight_sends_do_not_increase_the_probe_backoff(
    health: BrokerHealth,
) -> None:
    for number in range(16):
        health.failed(f"m{number}", unavailable())

    assert health.probe_in <= seconds(1)
    assert health.trip_count == 1


def test_each_failed_probe_is_counted(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())
    assert health.trip_count == 1

    fail_probe(health, now)

    assert health.trip_count == 2


def test_one_confirmation_ends_the_outage_and_batches_grow_again(
    health: BrokerHealth, now: Seconds
) -> None:
    health.failed("m", unavailable())
    now.reading += health.probe_in.total_seconds()
    health.acquire_permits(200)

    health.confirmed()

    assert not health.is_unavailable
    sizes = []
    for _ in range(10):
        sizes.append(health.acquire_permits(200))
        health.batch_went_well(200)
    assert sizes == [1, 2, 4, 8, 16, 32, 64, 128, 200, 200]


def test_batches_do_not_grow_without_success(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())
    health.confirmed()

    assert [health.acquire_permits(200) for _ in range(3)] == [1, 1, 1]


def test_the_probe_backoff_resets_after_an_outage(health: BrokerHealth, now: Seconds) -> None:
    health.failed("m", unavailable())
    for _ in range(6):
        fail_probe(health, now)
    health.confirmed()

    health.failed("m", unavailable())

    assert health.probe_in <= seconds(1)


def test_an_outage_is_logged_once_and_so_is_its_end(
    health: BrokerHealth, now: Seconds, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)

    health.failed("m", unavailable())
    for _ in range(5):
        fail_probe(health, now)
    health.confirmed()
    health.confirmed()

    levels = [record.levelno for record in caplog.records]
    assert levels == [logging.WARNING, logging.INFO]
    assert "connection refused" in caplog.records[0].getMessage()


def test_an_outage_does_not_hide_an_error_that_needs_a_repair(caplog) -> None:
    health = BrokerHealth()
    health.failed("m1", BrokerUnavailableError("m1", "orders", "connection refused"))
    permanent = BrokerUnavailableError("m1", "orders", "a table is missing")
    permanent.__cause__ = OutboxSchemaError("a table is missing")

    for _ in range(2):
        health.failed("m1", permanent)

    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "a table is missing" in record.getMessage()
