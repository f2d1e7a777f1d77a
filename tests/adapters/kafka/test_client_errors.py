"""The logging of a client's connection errors."""

import logging
import time

import pytest
from confluent_kafka import KafkaError

from pragmatic_ddd_kafka.client import ClientErrors, ClientLog


def refused(after_ms: int = 0) -> KafkaError:
    text = f"kafka:9092: Connect failed: refused (after {after_ms}ms in state CONNECT)"
    return KafkaError(KafkaError._TRANSPORT, text)


def test_connection_error_lasts_until_the_cluster_responds() -> None:
    trouble = ClientErrors("producer")
    assert trouble.since(0.0) is None

    trouble.note(refused())
    later = time.monotonic() + 1
    assert trouble.since(later) == "_TRANSPORT: kafka:9092: Connect failed: refused"

    trouble.recovered()
    assert trouble.since(later) is None


def test_resolved_error_still_explains_sends_that_were_in_flight() -> None:
    """One broker is down, another one confirms."""
    trouble = ClientErrors("producer")
    begun = time.monotonic()

    trouble.note(refused())
    trouble.recovered()

    assert trouble.since(begun) is not None


def test_repeated_error_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    trouble = ClientErrors("producer")

    for after_ms in range(5):
        trouble.note(refused(after_ms))
    trouble.note(KafkaError(KafkaError._SSL, "certificate expired"))

    assert [record.getMessage() for record in caplog.records] == [
        "producer: _TRANSPORT: kafka:9092: Connect failed: refused",
        "producer: _SSL: certificate expired",
    ]
    assert {record.levelno for record in caplog.records} == {logging.WARNING}


def test_all_brokers_down_does_not_hide_the_cause(caplog: pytest.LogCaptureFixture) -> None:
    trouble = ClientErrors("producer")
    all_down = KafkaError(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down")
    trouble.note(refused())

    trouble.note(all_down)

    assert trouble.since(0.0) == "_TRANSPORT: kafka:9092: Connect failed: refused"
    assert len(caplog.records) == 1
    trouble.recovered()
    trouble.note(all_down)
    assert trouble.since(0.0) == "_ALL_BROKERS_DOWN: 1/1 brokers are down"


@pytest.mark.parametrize(
    "error", [KafkaError(KafkaError._FATAL, "fenced"), KafkaError(KafkaError._FAIL, "?", True)]
)
def test_a_fatal_error_is_remembered(error: KafkaError) -> None:
    trouble = ClientErrors("producer")
    trouble.note(error)

    trouble.recovered()

    assert trouble.is_fatal


def test_client_log_lines_keep_their_level_unless_redundant(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = ClientLog()

    with caplog.at_level(logging.DEBUG):
        log.log(logging.ERROR, "%s [%s] %s", "FAIL", "rdkafka#1", "refused")
        log.log(logging.WARNING, "%s [%s] %s", "SSL", "rdkafka#1", "expired")

    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("DEBUG", "FAIL [rdkafka#1] refused"),
        ("WARNING", "SSL [rdkafka#1] expired"),
    ]
