"""Classifies proxy status codes and gRPC errors, and translates them to the errors of the ports.

::

    RejectedMessageError   EventRejectedError         permanently invalid
    UndeliverableError     EventPublishError          wrong topic type or missing permission
      NoRouteError         PartitionUnavailableError  the topic is missing or its broker is down
    NotAvailableError      BrokerUnavailableError     no connection, bad credentials or throttling
    NotConfirmedError      EventUnconfirmedError      may have been stored

The client's exceptions do not separate permanent from temporary errors: it reports a newer proxy's
codes as "unsupported", and an unknown topic like an unreachable proxy. So the raw codes are used.
"""

from collections.abc import Mapping
from typing import Any, Final

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    InfrastructureError,
    MissingDependencyError,
    PartitionUnavailableError,
)
from pragmatic_ddd_rocketmq_remoting.validation import RejectedMessageError

OK: Final = "OK"
INTERNAL_ERROR: Final = (
    "INTERNAL_SERVER_ERROR"  # also sent when the proxy has lost the client's settings
)
NO_MESSAGE: Final = "MESSAGE_NOT_FOUND"
LEASE_EXPIRED: Final = "INVALID_RECEIPT_HANDLE"

_UNNAMED: Final = "unknown status code"

_FINAL: Final = frozenset(
    {
        "BAD_REQUEST",
        "ILLEGAL_DELIVERY_TIME",
        "ILLEGAL_MESSAGE_GROUP",
        "ILLEGAL_MESSAGE_ID",
        "ILLEGAL_MESSAGE_KEY",
        "ILLEGAL_MESSAGE_PROPERTY_KEY",
        "ILLEGAL_MESSAGE_TAG",
        "MESSAGE_BODY_EMPTY",
        "MESSAGE_BODY_TOO_LARGE",
        "MESSAGE_PROPERTIES_TOO_LARGE",
        "PAYLOAD_TOO_LARGE",
        "VERIFY_FIFO_MESSAGE_UNSUPPORTED",
    }
)

# Errors that an operator can fix, each with a hint.
_FIXABLE: Final[Mapping[str, str]] = {
    "CLIENT_ID_REQUIRED": "check that the address is a RocketMQ proxy",
    "FORBIDDEN": "grant the account permission for this topic",
    "ILLEGAL_ACCESS_POINT": "check rocketmq-grpc.endpoints",
    "ILLEGAL_TOPIC": "check the topic's name, and rocketmq-grpc.namespace",
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE": (
        "events need a topic of type FIFO, delayed copies one of type DELAY: "
        "mqadmin updateTopic ... -a +message.type=FIFO"
    ),
    "NOT_FOUND": "create the topic",
    "NOT_IMPLEMENTED": "check that the address is a RocketMQ proxy",
    "PAYMENT_REQUIRED": "contact the broker's administrator",
    "PRECONDITION_FAILED": "contact the broker's administrator",
    "REQUEST_HEADER_FIELDS_TOO_LARGE": "contact the broker's administrator",
    "TOPIC_NOT_FOUND": "create the topic, with type FIFO; the proxy does not create topics",
    "UNRECOGNIZED_CLIENT_TYPE": "check that the address is a RocketMQ proxy",
    "UNSUPPORTED": "check the versions of client and proxy",
    "VERSION_UNSUPPORTED": "check the versions of client and proxy",
}

# What a proxy responds while a topic's broker is down: the code, and part of the message.
_NO_ROUTE: Final[Mapping[str, str]] = {
    "FORBIDDEN": "no writable queue",
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE": "expected type is UNSPECIFIED",
    "TOPIC_NOT_FOUND": "",
}

# Errors that affect every message.
_UNAVAILABLE: Final[Mapping[str, str]] = {
    "TOO_MANY_REQUESTS": "the broker is busy",
    "UNAUTHORIZED": "check rocketmq-grpc.access-key and secret-key",
}

_GRPC_FIXABLE: Final[Mapping[str, str]] = {
    "PERMISSION_DENIED": "grant the account permission for this topic",
    "UNIMPLEMENTED": "check that the address is a RocketMQ proxy",
}
_GRPC_UNAVAILABLE: Final[Mapping[str, str]] = {
    "UNAUTHENTICATED": "check rocketmq-grpc.access-key and secret-key",
    "UNAVAILABLE": "no connection",
}


class GrpcClientError(MissingDependencyError):
    """The gRPC client is missing, has an unsupported version, or conflicts with another client."""


class RocketMqGrpcStartError(InfrastructureError):
    """A client could not be started. It holds no resources and may be started again."""

    retryable = True


class UndeliverableError(Exception):
    """The proxy rejects this message until an operator changes the configuration."""


class NoRouteError(UndeliverableError):
    """The message's broker is down or its topic is missing, which a proxy reports alike."""


class NotAvailableError(Exception):
    """The proxy currently accepts no messages."""


class AccessDeniedError(NotAvailableError):
    """The proxy rejects the account, or the account lacks a permission."""


class NotConfirmedError(Exception):
    """The broker did not confirm a message. It may or may not have been stored."""


SendError = RejectedMessageError | UndeliverableError | NotAvailableError | NotConfirmedError
SEND_ERRORS = (RejectedMessageError, UndeliverableError, NotAvailableError, NotConfirmedError)


def translated(error: SendError, event_id: str, topic: str) -> EventPublishError:
    """Translate a send error to the error that ``IStoredEventPublisher`` specifies."""
    kind: type[EventPublishError]
    if isinstance(error, RejectedMessageError):
        kind = EventRejectedError
    elif isinstance(error, NoRouteError):
        kind = PartitionUnavailableError
    elif isinstance(error, UndeliverableError):
        kind = EventPublishError
    elif isinstance(error, NotAvailableError):
        kind = BrokerUnavailableError
    else:
        kind = EventUnconfirmedError
    translation = kind(event_id, topic, str(error))
    translation.__cause__ = error
    return translation


def name_of(protocol: Any, code: int) -> str:  # noqa: ANN401 - the client ships no types
    """Return the name of a status code, as RocketMQ writes it."""
    try:
        return str(protocol.Code.Name(code))
    except ValueError:
        return f"{_UNNAMED} ({code})"


def status_error(code: str, text: str, where: str) -> SendError:
    """Return the error for a status other than ``OK``. ``where`` describes the destination."""
    detail = f"{code} ({where}): {' '.join(text.split())}"
    if code in _FINAL:
        return RejectedMessageError(detail)
    if code in _NO_ROUTE and _NO_ROUTE[code] in text:
        return NoRouteError(f"{detail}; if the topic's broker is running: {_FIXABLE[code]}")
    if code == INTERNAL_ERROR and "getMasterAddr" in text:
        return NoRouteError(f"{detail}; a broker that the topic is pinned to is down")
    if code in _FIXABLE:
        return UndeliverableError(f"{detail}; {_FIXABLE[code]}")
    if code in _UNAVAILABLE:
        kind = AccessDeniedError if code == "UNAUTHORIZED" else NotAvailableError
        return kind(f"{detail}; {_UNAVAILABLE[code]}")
    return NotConfirmedError(detail)


def as_retryable(error: SendError) -> SendError:
    """Make the error of a route lookup retryable, because no message caused it."""
    return UndeliverableError(str(error)) if isinstance(error, RejectedMessageError) else error


def failure(error: Exception, where: str) -> SendError:
    """Return the error for a call that raised instead of returning a status."""
    code = grpc_code_of(error)
    if code is None:
        return NotConfirmedError(f"{type(error).__name__} ({where}): {error}")
    detail = f"gRPC {code} ({where}): {text_of(error)}"
    if code in _GRPC_FIXABLE:
        return UndeliverableError(f"{detail}; {_GRPC_FIXABLE[code]}")
    if code in _GRPC_UNAVAILABLE:
        kind = AccessDeniedError if code == "UNAUTHENTICATED" else NotAvailableError
        return kind(f"{detail}; {_GRPC_UNAVAILABLE[code]}")
    return NotConfirmedError(detail)


def text_of(error: BaseException) -> str:
    """Return an error's message, without the debug state that gRPC errors include."""
    details: Any = getattr(error, "details", None)
    return str(details() if callable(details) else error)


def grpc_code_of(error: BaseException) -> str | None:
    """Return the name of the gRPC status code, or ``None`` for other exceptions."""
    code: Any = getattr(error, "code", None)
    name: object = getattr(code(), "name", None) if callable(code) else None
    return name if isinstance(name, str) else None
