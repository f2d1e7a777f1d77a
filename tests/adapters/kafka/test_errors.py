"""The one place where the client's errors become the ports' errors."""

import pytest
from confluent_kafka import KafkaError, KafkaException

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    InfrastructureError,
)
from pragmatic_ddd_kafka import KafkaStartError
from pragmatic_ddd_kafka.errors import (
    NotConfirmedError,
    RejectedBatchError,
    RejectedMessageError,
    RejectedTopicError,
    SendError,
    UnreachableError,
    breaks_producer,
    send_error,
    start_error,
    translated,
)


@pytest.mark.parametrize(
    ("name", "meaning"),
    [
        ("MSG_SIZE_TOO_LARGE", RejectedBatchError),
        ("INVALID_RECORD", RejectedBatchError),
        ("_INVALID_DIFFERENT_RECORD", RejectedBatchError),
        ("UNKNOWN_TOPIC_OR_PART", RejectedTopicError),
        ("_UNKNOWN_TOPIC", RejectedTopicError),
        ("_UNKNOWN_PARTITION", RejectedTopicError),
        ("TOPIC_AUTHORIZATION_FAILED", RejectedTopicError),
        ("TOPIC_EXCEPTION", RejectedTopicError),
        ("INVALID_TIMESTAMP", RejectedTopicError),
        ("_QUEUE_FULL", UnreachableError),
        ("_PURGE_QUEUE", UnreachableError),
        ("_FATAL", UnreachableError),
        ("_AUTHENTICATION", UnreachableError),
        ("CLUSTER_AUTHORIZATION_FAILED", UnreachableError),
        ("NOT_ENOUGH_REPLICAS", UnreachableError),
        ("NOT_ENOUGH_REPLICAS_AFTER_APPEND", NotConfirmedError),
        ("_MSG_TIMED_OUT", NotConfirmedError),
        ("_PURGE_INFLIGHT", NotConfirmedError),
        ("REQUEST_TIMED_OUT", NotConfirmedError),
        ("_TRANSPORT", NotConfirmedError),
        ("INVALID_PRODUCER_EPOCH", NotConfirmedError),
        ("UNKNOWN", NotConfirmedError),
    ],
)
def test_client_error_is_classified(name: str, meaning: type[SendError]) -> None:
    error = send_error(KafkaError(getattr(KafkaError, name)), connection_error=None)

    assert type(error) is meaning
    assert name in str(error)


@pytest.mark.parametrize("name", ["_MSG_TIMED_OUT", "_PURGE_INFLIGHT", "_TRANSPORT"])
def test_timeout_with_a_connection_error_is_an_outage(name: str) -> None:
    error = send_error(
        KafkaError(getattr(KafkaError, name)), connection_error="refused by broker 1"
    )

    assert type(error) is UnreachableError
    assert "refused by broker 1" in str(error)


@pytest.mark.parametrize("name", ["MSG_SIZE_TOO_LARGE", "UNKNOWN_TOPIC_OR_PART"])
def test_connection_error_does_not_mask_a_rejection(name: str) -> None:
    error = KafkaError(getattr(KafkaError, name))

    assert type(send_error(error, connection_error="refused")) is type(
        send_error(error, connection_error=None)
    )


@pytest.mark.parametrize(
    ("raised", "translation", "retryable"),
    [
        (RejectedMessageError("too large"), EventRejectedError, False),
        (RejectedBatchError("too large"), EventRejectedError, False),
        (RejectedTopicError("no such topic"), EventPublishError, True),
        (UnreachableError("nobody there"), BrokerUnavailableError, True),
        (NotConfirmedError("no answer"), EventUnconfirmedError, True),
    ],
)
def test_send_error_is_translated_to_a_port_error(
    raised: SendError, translation: type[EventPublishError], retryable: bool
) -> None:
    error = translated(raised, "event-1", "shop-events")

    assert type(error) is translation
    assert (error.event_id, error.topic, error.reason) == ("event-1", "shop-events", str(raised))
    assert error.retryable is retryable


def test_fatal_error_and_invalid_epoch_break_a_producer() -> None:
    assert breaks_producer(KafkaError(KafkaError.UNKNOWN, "?", True))
    assert breaks_producer(KafkaError(KafkaError._FATAL))
    assert breaks_producer(KafkaError(KafkaError.INVALID_PRODUCER_EPOCH))
    assert not breaks_producer(KafkaError(KafkaError._MSG_TIMED_OUT))


def test_start_error_distinguishes_invalid_settings() -> None:
    wrong = start_error(KafkaException(KafkaError(KafkaError._INVALID_ARG, "no such")), "producer")
    broken = start_error(KafkaException(KafkaError(KafkaError._FAIL, "no thread")), "producer")

    assert isinstance(wrong, ConfigurationError)
    assert str(wrong) == "producer: no such"
    assert isinstance(broken, KafkaStartError)
    assert isinstance(broken, InfrastructureError)
    assert broken.retryable
