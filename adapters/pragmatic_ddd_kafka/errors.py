"""Classifies librdkafka's error codes, and translates them to the errors of the ports.

::

    RejectedMessageError   EventRejectedError       invalid message; not stored
    RejectedTopicError     EventPublishError        the topic is missing or forbidden
    UnreachableError       BrokerUnavailableError   the cluster is unreachable
    NotConfirmedError      EventUnconfirmedError    may have been stored

A timeout counts as an outage if the client reported a connection error during the send.
"""

from typing import Final

from confluent_kafka import KafkaError, KafkaException

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    InfrastructureError,
)

# The broker reports these for the whole batch, even if only one message is invalid.
_BATCH_ERRORS: Final = frozenset(
    {
        KafkaError.MSG_SIZE_TOO_LARGE,
        KafkaError.RECORD_LIST_TOO_LARGE,
        KafkaError.INVALID_RECORD,
        KafkaError._INVALID_DIFFERENT_RECORD,  # noqa: SLF001 - a public constant
    }
)

_TOPIC_ERRORS: Final = frozenset(
    {
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError._UNKNOWN_TOPIC,  # noqa: SLF001
        KafkaError._UNKNOWN_PARTITION,  # noqa: SLF001
        KafkaError.TOPIC_EXCEPTION,
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT,
        KafkaError.POLICY_VIOLATION,
        KafkaError.INVALID_TIMESTAMP,  # caused by this host's clock, not by the message
    }
)

_CLUSTER_ERRORS: Final = frozenset(
    {
        KafkaError._QUEUE_FULL,  # noqa: SLF001
        KafkaError._PURGE_QUEUE,  # noqa: SLF001
        KafkaError._FATAL,  # noqa: SLF001
        KafkaError._STATE,  # noqa: SLF001
        KafkaError._ALL_BROKERS_DOWN,  # noqa: SLF001
        KafkaError._AUTHENTICATION,  # noqa: SLF001
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.NOT_ENOUGH_REPLICAS,
    }
)

# After these errors, the producer's sequence numbers no longer match the broker's.
_PRODUCER_ERRORS: Final = frozenset(
    {
        KafkaError._FATAL,  # noqa: SLF001
        KafkaError.INVALID_PRODUCER_EPOCH,
        KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,
        KafkaError.UNKNOWN_PRODUCER_ID,
    }
)


class KafkaStartError(InfrastructureError):
    """The cluster is unreachable or a topic is missing. ``start`` may be retried."""

    retryable = True


class RejectedMessageError(ValueError):
    """A message violates a limit of the broker or this adapter, so no retry can succeed."""


class RejectedBatchError(RejectedMessageError):
    """The broker rejected a batch, because of this message or another one in it."""


class RejectedTopicError(Exception):
    """The broker rejects messages for this topic until an operator intervenes."""


class UnreachableError(Exception):
    """The cluster cannot be reached, or this process cannot send now."""


class NotConfirmedError(Exception):
    """The broker did not confirm a message. It may or may not have been stored."""


type SendError = RejectedMessageError | RejectedTopicError | UnreachableError | NotConfirmedError


def send_error(error: KafkaError, *, connection_error: str | None) -> SendError:
    """Classify an error of a delivery report or of ``produce``.

    Args:
        error: The client's error.
        connection_error: The connection error that the client reported during the send, if any.
    """
    code, details = error.code(), f"{error.name()}: {error.str()}"
    if code in _BATCH_ERRORS:
        return RejectedBatchError(details)
    if code in _TOPIC_ERRORS:
        return RejectedTopicError(details)
    if connection_error is not None:
        return UnreachableError(f"{details}; last connection error: {connection_error}")
    return UnreachableError(details) if code in _CLUSTER_ERRORS else NotConfirmedError(details)


def start_error(error: KafkaException, what: str) -> KafkaStartError | ConfigurationError:
    """Translate an error from creating the client named ``what``."""
    cause: KafkaError = error.args[0]
    details = f"{what}: {cause.str()}"
    if cause.code() == KafkaError._INVALID_ARG:  # noqa: SLF001 - a setting
        return ConfigurationError([details])
    return KafkaStartError(details)


def breaks_producer(error: KafkaError) -> bool:
    """Return whether the producer must be replaced to keep sending in order."""
    return error.fatal() or error.code() in _PRODUCER_ERRORS


def translated(error: SendError, event_id: str, topic: str) -> EventPublishError:
    """Translate a send error to the error that ``IStoredEventPublisher`` specifies."""
    if isinstance(error, UnreachableError):
        return BrokerUnavailableError(event_id, topic, str(error))
    if isinstance(error, NotConfirmedError):
        return EventUnconfirmedError(event_id, topic, str(error))
    if isinstance(error, RejectedTopicError):
        return EventPublishError(event_id, topic, str(error))
    return EventRejectedError(event_id, topic, str(error))
