"""What can go wrong between this process and the proxy, and what the ports call it.

    RefusedMessageError   EventRejectedError       it can never be sent, or is refused for good
    RefusedForNowError    EventPublishError        an operator can mend it: type, permission
      NoRouteError        PartitionUnavailableError  the topic is missing or its broker is down
    NotAvailableError     BrokerUnavailableError   no connection, no account, or a busy broker
    NotConfirmedError     EventUnconfirmedError    it may or may not have been stored

Every way of the client to fail is one of these four before it leaves this package.

What the answers of a proxy mean: its status codes, and the errors of gRPC itself.

One table for each, because the client's own exceptions mix what is final with what is not: to it
a code of a newer proxy is "unsupported", and an unknown topic looks like a dead proxy.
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


class GrpcClientError(MissingDependencyError):
    """The client is missing, is another version, or shares its folder with another client."""


class RocketMqGrpcStartError(InfrastructureError):
    """A client could not be started. It holds no resources and may be started again."""

    retryable = True


class RefusedMessageError(ValueError):
    """A message breaks a rule of RocketMQ: no try can succeed."""


class RefusedForNowError(Exception):
    """The proxy does not take this message now; an operator can mend that."""


class NoRouteError(RefusedForNowError):
    """The message's broker is down or its topic is missing, which a proxy reports alike."""


class NotAvailableError(Exception):
    """The proxy cannot be used now, whatever the message is."""


class AccessDeniedError(NotAvailableError):
    """The proxy rejects the account, or the account lacks a permission."""


class NotConfirmedError(Exception):
    """The broker did not confirm a message. It may or may not have been stored."""


SendError = RefusedMessageError | RefusedForNowError | NotAvailableError | NotConfirmedError
SEND_ERRORS = (RefusedMessageError, RefusedForNowError, NotAvailableError, NotConfirmedError)


def translated(error: SendError, event_id: str, topic: str) -> EventPublishError:
    """Return the error of ``IStoredEventPublisher`` for what sending one event has raised.

    Args:
        error: What was raised.
        event_id: The event.
        topic: Where it was going.
    """
    kind: type[EventPublishError]
    if isinstance(error, RefusedMessageError):
        kind = EventRejectedError
    elif isinstance(error, NoRouteError):
        kind = PartitionUnavailableError
    elif isinstance(error, RefusedForNowError):
        kind = EventPublishError
    elif isinstance(error, NotAvailableError):
        kind = BrokerUnavailableError
    else:
        kind = EventUnconfirmedError
    translation = kind(event_id, topic, str(error))
    translation.__cause__ = error
    return translation


OK: Final = "OK"
DEAF: Final = "INTERNAL_SERVER_ERROR"  # among others: it has forgotten the client's settings
NO_MESSAGE: Final = "MESSAGE_NOT_FOUND"
NO_LONGER_OURS: Final = "INVALID_RECEIPT_HANDLE"

_UNNAMED: Final = "a code that this client does not know"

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

# What an operator mends: beside the code, what to look at.
_FOR_NOW: Final[Mapping[str, str]] = {
    "CLIENT_ID_REQUIRED": "does the address belong to a RocketMQ proxy?",
    "FORBIDDEN": "give the account the permission for this topic",
    "ILLEGAL_ACCESS_POINT": "look at rocketmq-grpc.endpoints",
    "ILLEGAL_TOPIC": "look at the topic's name, and at rocketmq-grpc.namespace",
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE": (
        "events need a topic of type FIFO, delayed copies one of type DELAY: "
        "mqadmin updateTopic ... -a +message.type=FIFO"
    ),
    "NOT_FOUND": "create the topic",
    "NOT_IMPLEMENTED": "does the address belong to a RocketMQ proxy?",
    "PAYMENT_REQUIRED": "ask whoever runs the brokers",
    "PRECONDITION_FAILED": "ask whoever runs the brokers",
    "REQUEST_HEADER_FIELDS_TOO_LARGE": "ask whoever runs the brokers",
    "TOPIC_NOT_FOUND": "create the topic, with type FIFO; a proxy creates none",
    "UNRECOGNIZED_CLIENT_TYPE": "does the address belong to a RocketMQ proxy?",
    "UNSUPPORTED": "look at the versions of client and proxy",
    "VERSION_UNSUPPORTED": "look at the versions of client and proxy",
}

# What a proxy responds while a topic's broker is down: the code, and part of the message.
_NO_ROUTE: Final[Mapping[str, str]] = {
    "FORBIDDEN": "no writable queue",
    "MESSAGE_PROPERTY_CONFLICT_WITH_TYPE": "expected type is UNSPECIFIED",
    "TOPIC_NOT_FOUND": "",
}

# No single event's fault.
_AWAY: Final[Mapping[str, str]] = {
    "TOO_MANY_REQUESTS": "the broker is busy",
    "UNAUTHORIZED": "look at rocketmq-grpc.access-key and secret-key",
}

_GRPC_FOR_NOW: Final[Mapping[str, str]] = {
    "PERMISSION_DENIED": "give the account the permission for this topic",
    "UNIMPLEMENTED": "does the address belong to a RocketMQ proxy?",
}
_GRPC_AWAY: Final[Mapping[str, str]] = {
    "UNAUTHENTICATED": "look at rocketmq-grpc.access-key and secret-key",
    "UNAVAILABLE": "no connection",
}


def name_of(protocol: Any, code: int) -> str:  # noqa: ANN401 - the client ships no types
    """Return the name of a status code, as RocketMQ writes it."""
    try:
        return str(protocol.Code.Name(code))
    except ValueError:
        return f"{_UNNAMED} ({code})"


def refusal(code: str, text: str, where: str) -> SendError:
    """Return the error for a status that is not ``OK``.

    Args:
        code: Its name.
        text: What the proxy says about it.
        where: Where the message was going, for people.
    """
    said = f"{code} ({where}): {' '.join(text.split())}"
    if code in _FINAL:
        return RefusedMessageError(said)
    if code in _NO_ROUTE and _NO_ROUTE[code] in text:
        return NoRouteError(f"{said}; if the topic's broker is running: {_FOR_NOW[code]}")
    if code == DEAF and "getMasterAddr" in text:
        return NoRouteError(f"{said}; a broker that the topic is pinned to is down")
    if code in _FOR_NOW:
        return RefusedForNowError(f"{said}; {_FOR_NOW[code]}")
    if code in _AWAY:
        kind = AccessDeniedError if code == "UNAUTHORIZED" else NotAvailableError
        return kind(f"{said}; {_AWAY[code]}")
    return NotConfirmedError(said)


def without_blame(error: SendError) -> SendError:
    """Return the error of a call that carried no message, and so is final for none."""
    return RefusedForNowError(str(error)) if isinstance(error, RefusedMessageError) else error


def failure(error: Exception, where: str) -> SendError:
    """Return the error for a call that brought no status.

    Args:
        error: What gRPC raised, or the client.
        where: Where the message was going, for people.
    """
    code = grpc_code_of(error)
    if code is None:
        return NotConfirmedError(f"{type(error).__name__} ({where}): {error}")
    said = f"gRPC {code} ({where}): {text_of(error)}"
    if code in _GRPC_FOR_NOW:
        return RefusedForNowError(f"{said}; {_GRPC_FOR_NOW[code]}")
    if code in _GRPC_AWAY:
        kind = AccessDeniedError if code == "UNAUTHENTICATED" else NotAvailableError
        return kind(f"{said}; {_GRPC_AWAY[code]}")
    return NotConfirmedError(said)


def text_of(error: BaseException) -> str:
    """Return what an error says; of gRPC's own only that, and not the whole of its state."""
    details: Any = getattr(error, "details", None)
    return str(details() if callable(details) else error)


def grpc_code_of(error: BaseException) -> str | None:
    """Return the name of gRPC's own code; ``None`` where the error is no answer of gRPC."""
    code: Any = getattr(error, "code", None)
    name: object = getattr(code(), "name", None) if callable(code) else None
    return name if isinstance(name, str) else None
