"""The adapter's errors, and their translation to those of the ports.

::

    RejectedMessageError   EventRejectedError        invalid message; not delivered
    UndeliverableError     EventPublishError         no exchange or permission; not delivered
    UnroutableError        PartitionUnavailableError no bound queue; not delivered
    NotConnectedError      BrokerUnavailableError    in-flight messages may have been delivered
    NotConfirmedError      EventUnconfirmedError     may have been delivered

RabbitMQ rejects a request by closing the channel or the connection with a reply code.
"""

from typing import Final

from amqp.exceptions import AMQPError

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    InfrastructureError,
    PartitionUnavailableError,
)

CONTENT_TOO_LARGE: Final = 311
ACCESS_REFUSED: Final = 403
NOT_FOUND: Final = 404
PRECONDITION_FAILED: Final = 406
NOT_ALLOWED: Final = 530
INTERNAL_ERROR: Final = 541

# These codes reject a message, not the client.
_CHANNEL_CODES: Final = frozenset(
    {CONTENT_TOO_LARGE, ACCESS_REFUSED, NOT_FOUND, 405, PRECONDITION_FAILED}
)
_PROTOCOL_CODES: Final = frozenset({501, 502, 503, 504, 505, 506, 540, INTERNAL_ERROR})
_DECLARE_EXCHANGE: Final = (40, 10)


class RabbitMqStartError(InfrastructureError):
    """The consumer could not connect, or the topology is invalid. ``start`` may be retried."""

    retryable = True


class RejectedMessageError(ValueError):
    """A message violates a limit of RabbitMQ or this adapter, so no retry can succeed."""


class UndeliverableError(Exception):
    """A message cannot be routed: a queue, an exchange or a permission is missing."""


class UnroutableError(UndeliverableError):
    """RabbitMQ returned a message, because no queue is bound for its routing key."""


class NotConnectedError(Exception):
    """RabbitMQ is unreachable or has blocked publishing, or the connection was lost."""


class NotConfirmedError(Exception):
    """RabbitMQ did not confirm a message. It may or may not have been stored."""


SendError = RejectedMessageError | UndeliverableError | NotConnectedError | NotConfirmedError


class LinkLostError(Exception):
    """A connection was closed or lost.

    Attributes:
        reason: A description of the cause.
        code: The AMQP reply code, or 0 if there is none.
        method: The class and method ids of the rejected request, if known.
    """

    def __init__(self, reason: str, code: int = 0, method: tuple[int, int] | None = None) -> None:
        super().__init__(reason, code, method)
        self.reason = reason
        self.code = code
        self.method = method

    def __str__(self) -> str:
        return self.reason

    @property
    def is_rejection(self) -> bool:
        """Whether an in-flight message caused the failure."""
        return self.code in _CHANNEL_CODES or self.code in _PROTOCOL_CODES

    @property
    def is_about_destination(self) -> bool:
        """Whether every message to the same destination would be rejected too."""
        return self.code in (ACCESS_REFUSED, NOT_FOUND) or self.is_about_exchange

    @property
    def is_about_exchange(self) -> bool:
        """Whether the declaration of the exchange was rejected."""
        return self.method == _DECLARE_EXCHANGE


class LoginRejectedError(LinkLostError):
    """The broker rejected the user, the password or the virtual host."""


def link_lost(error: Exception) -> LinkLostError:
    """Translate an exception of py-amqp or the socket."""
    if isinstance(error, LinkLostError):
        return error
    if isinstance(error, AMQPError):
        text = error.reply_text or type(error).__name__
        return LinkLostError(str(text), int(error.reply_code or 0), error.method_sig)
    if isinstance(error, TimeoutError):
        return LinkLostError("RabbitMQ did not respond in time")
    return LinkLostError(f"the connection was lost: {str(error) or type(error).__name__}")


def rejection(error: LinkLostError) -> SendError:
    """Return the send error for the only in-flight message of a lost connection."""
    if error.code == INTERNAL_ERROR:
        return NotConfirmedError(error.reason)
    if error.code in (PRECONDITION_FAILED, CONTENT_TOO_LARGE) and not error.is_about_exchange:
        return RejectedMessageError(error.reason)
    if error.is_rejection:
        return UndeliverableError(error.reason)
    return NotConnectedError(error.reason)


def translated(error: SendError, event_id: str, topic: str) -> EventPublishError:
    """Translate a send error to the error that ``IStoredEventPublisher`` specifies."""
    if isinstance(error, RejectedMessageError):
        return EventRejectedError(event_id, topic, str(error))
    if isinstance(error, UnroutableError):  # only its aggregate waits, without using attempts
        return PartitionUnavailableError(event_id, topic, str(error))
    if isinstance(error, UndeliverableError):
        return EventPublishError(event_id, topic, str(error))
    if isinstance(error, NotConnectedError):
        return BrokerUnavailableError(event_id, topic, str(error))
    return EventUnconfirmedError(event_id, topic, str(error))
