"""What the proxy's codes, and gRPC's own, mean to the outbox."""

from typing import Any

import pytest

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    PartitionUnavailableError,
)
from pragmatic_ddd_rocketmq_grpc.client import load_client_library
from pragmatic_ddd_rocketmq_grpc.errors import (
    as_retryable,
    failure,
    name_of,
    status_error,
    translated,
)

_FINAL = (
    "BAD_REQUEST ILLEGAL_DELIVERY_TIME ILLEGAL_MESSAGE_GROUP ILLEGAL_MESSAGE_ID "
    "ILLEGAL_MESSAGE_KEY ILLEGAL_MESSAGE_PROPERTY_KEY ILLEGAL_MESSAGE_TAG MESSAGE_BODY_EMPTY "
    "MESSAGE_BODY_TOO_LARGE MESSAGE_PROPERTIES_TOO_LARGE PAYLOAD_TOO_LARGE "
    "VERIFY_FIFO_MESSAGE_UNSUPPORTED"
)
_FIXABLE = (
    "CLIENT_ID_REQUIRED FORBIDDEN ILLEGAL_ACCESS_POINT ILLEGAL_TOPIC "
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE NOT_FOUND NOT_IMPLEMENTED PAYMENT_REQUIRED "
    "PRECONDITION_FAILED UNRECOGNIZED_CLIENT_TYPE UNSUPPORTED "
    "REQUEST_HEADER_FIELDS_TOO_LARGE VERSION_UNSUPPORTED"
)
_UNAVAILABLE = "TOO_MANY_REQUESTS UNAUTHORIZED"
_UNKNOWN = (
    "CONSUMER_GROUP_NOT_FOUND HA_NOT_AVAILABLE INTERNAL_ERROR INTERNAL_SERVER_ERROR "
    "INVALID_RECEIPT_HANDLE MASTER_PERSISTENCE_TIMEOUT MULTIPLE_RESULTS PROXY_TIMEOUT "
    "REQUEST_TIMEOUT SLAVE_PERSISTENCE_TIMEOUT MESSAGE_CORRUPTED"
)
_MEANINGS: dict[str, type[EventPublishError]] = {
    **dict.fromkeys(_FINAL.split(), EventRejectedError),
    **dict.fromkeys(_FIXABLE.split(), EventPublishError),
    **dict.fromkeys(_UNAVAILABLE.split(), BrokerUnavailableError),
    **dict.fromkeys(_UNKNOWN.split(), EventUnconfirmedError),
    "TOPIC_NOT_FOUND": PartitionUnavailableError,
}


@pytest.mark.parametrize(("code", "kind"), _MEANINGS.items(), ids=_MEANINGS)
def test_status_code_determines_whether_to_retry(code: str, kind: type[EventPublishError]) -> None:
    error = translated(status_error(code, "says the proxy", "topic t"), "event-1", "t")

    assert type(error) is kind
    assert error.retryable is (kind is not EventRejectedError)
    assert code in str(error)
    assert "says the proxy" in str(error)
    assert "topic t" in str(error)


@pytest.mark.parametrize("code", _MEANINGS)
def test_route_errors_never_dead_letter_an_event(code: str) -> None:
    error = translated(
        as_retryable(status_error(code, "says the proxy", "topic t")), "event-1", "t"
    )

    assert error.retryable
    assert code in str(error)


def test_the_codes_are_codes_of_the_protocol() -> None:
    protocol = load_client_library().protocol

    assert set(_MEANINGS) <= set(protocol.Code.keys())


def test_unknown_status_code_is_retryable() -> None:
    protocol = load_client_library().protocol
    code = name_of(protocol, 49999)

    error = translated(status_error(code, "?", "topic t"), "event-1", "t")

    assert type(error) is EventUnconfirmedError
    assert "49999" in str(error)


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("UNAVAILABLE", BrokerUnavailableError),
        ("UNAUTHENTICATED", BrokerUnavailableError),
        ("PERMISSION_DENIED", EventPublishError),
        ("UNIMPLEMENTED", EventPublishError),
        ("DEADLINE_EXCEEDED", EventUnconfirmedError),
        ("RESOURCE_EXHAUSTED", EventUnconfirmedError),
        ("INTERNAL", EventUnconfirmedError),
        ("UNKNOWN", EventUnconfirmedError),
        ("CANCELLED", EventUnconfirmedError),
    ],
)
def test_grpc_error_determines_whether_to_retry(code: str, kind: type[EventPublishError]) -> None:
    error = translated(failure(_grpc_error(code), "topic t"), "event-1", "t")

    assert type(error) is kind
    assert code in str(error)
    assert "in the words of gRPC" in str(error)


def test_other_errors_are_unconfirmed() -> None:
    error = translated(failure(AttributeError("half a client"), "topic t"), "event-1", "t")

    assert type(error) is EventUnconfirmedError
    assert "half a client" in str(error)


@pytest.mark.parametrize("code", ["TOPIC_NOT_FOUND", "FORBIDDEN", "UNAUTHORIZED"])
def test_configuration_errors_include_a_hint(code: str) -> None:
    assert any(
        word in str(status_error(code, "", "topic t")) for word in ("create", "grant", "check")
    )


def _grpc_error(code: str) -> Exception:
    import grpc

    kind: Any = grpc.aio.AioRpcError
    nothing = grpc.aio.Metadata()
    error: Exception = kind(
        getattr(grpc.StatusCode, code), nothing, nothing, details="in the words of gRPC"
    )
    return error


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("FORBIDDEN", "no writable queue"),
        ("MESSAGE_PROPERTY_CONFLICT_WITH_TYPE", "the expected type is UNSPECIFIED"),
    ],
)
def test_responses_caused_by_a_stopped_broker_are_a_partial_outage(code, text):
    assert (
        type(translated(status_error(code, text, "topic t"), "e", "t")) is PartitionUnavailableError
    )
