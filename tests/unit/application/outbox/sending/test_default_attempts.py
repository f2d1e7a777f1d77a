"""Without ``outbox.max-attempts``, the limit depends on the failure."""

import pytest

from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.failure_classification import (
    BrokerHealth,
    ResultClassifier,
)
from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.errors import EventPublishError
from pragmatic_ddd.ports.metrics import PublishPath
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_local.confirmation import TOPIC as IN_PROCESS
from tests.support.outbox_builders import a_claim


def a_classifier(**settings):
    config = OutboxRelayConfig(**settings)
    return ResultClassifier(
        health=BrokerHealth(),
        backoff=config.backoff,
        max_attempts=config.max_attempts,
        metrics=CountingMetrics(),
        path=PublishPath.RELAY,
    )


@pytest.mark.parametrize(
    ("settings", "topic", "limit"),
    [({}, "orders", 345), ({}, IN_PROCESS, 10), ({"max_attempts": 50}, IN_PROCESS, 50)],
)
def test_only_a_failure_of_the_broker_is_retried_for_a_day(settings, topic, limit):
    results = BatchResults()
    error = EventPublishError("m1", topic, "no")

    for attempts in (limit - 2, limit - 1):
        a_classifier(**settings).classify(a_claim(attempts=attempts), error, results)

    assert (len(results.failed), len(results.dead)) == (1, 1)


@pytest.mark.parametrize(
    ("attempts", "failures", "is_dead"),
    [(9, 0, False), (10, 0, True), (101, 100, False), (110, 100, True), (345, 400, True)],
)
def test_a_message_may_crash_its_sender_ten_times(attempts, failures, is_dead):
    claimed = a_claim(attempts=attempts, failures=failures, taken_over=True)

    assert a_classifier().dead_letter_if_exhausted(claimed, BatchResults()) is is_dead
