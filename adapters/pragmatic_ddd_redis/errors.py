"""The adapter's errors, and their translation to those of the ports.

::

    NotSentError         BrokerUnavailableError   no connection; nothing was sent
    NoReplyError         EventUnconfirmedError    the event may have been added
    RejectedMessageError   EventRejectedError       the event is invalid and was not sent
    an error reply       BrokerUnavailableError   the server is full, loading, read-only or short
                                                  of replicas, or rejects the user
                         EventPublishError        an error of one stream, such as a permission
"""

import re
from collections.abc import Sequence

from redis import exceptions

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
    InfrastructureError,
)

_OUTAGE_ERRORS = (
    exceptions.AuthenticationError,
    exceptions.AuthorizationError,
    exceptions.BusyLoadingError,
    exceptions.OutOfMemoryError,
    exceptions.ReadOnlyError,
    exceptions.ClusterDownError,
    exceptions.TryAgainError,
    exceptions.AskError,
    exceptions.ConnectionError,
)
# Error codes for which some or all versions of redis-py have no exception class.
_OUTAGE_CODES = frozenset(
    {
        "ASK",
        "BUSY",
        "CLUSTERDOWN",
        "CROSSSLOT",
        "DENIED",
        "LOADING",
        "MASTERDOWN",
        "MISCONF",
        "MOVED",
        "NOAUTH",
        "NOREPLICAS",
        "OOM",
        "READONLY",
        "TRYAGAIN",
        "UNKILLABLE",
        "WRONGPASS",
    }
)
# Redis 6.2 wraps the code in a generic error if the command was called by a script.
_REPLICA_CODE = re.compile(r"(?:^| -)(?:READONLY|MASTERDOWN) ")
# Every data server has these commands, and a Sentinel has none of them.
_NO_DATA_COMMAND = re.compile(
    r"unknown command .(?:SELECT|SET|EXISTS|XADD|XGROUP|XINFO|XLEN)\b", re.IGNORECASE
)


class RedisStartError(InfrastructureError):
    """The server check at startup failed. ``start`` may be retried."""

    retryable = True


class RejectedMessageError(ValueError):
    """An event violates a limit of this adapter, so no retry can succeed."""


class NotSentError(Exception):
    """Nothing was sent, because connecting failed or the deadline had passed."""


class NotReadyError(NotSentError):
    """The server is in a temporary state in which its settings cannot be checked."""


class NoReplyError(Exception):
    """Some commands got no reply and may have been executed.

    Attributes:
        replies: The replies that were received, in order.
    """

    def __init__(self, reason: str, replies: Sequence[object]) -> None:
        super().__init__(reason)
        self.replies = tuple(replies)


class CommandError(Exception):
    """The server replied with an error. ``__cause__`` is redis-py's exception."""


def describe(error: Exception) -> str:
    """Format an exception of redis-py. Its text includes hosts, but no secrets."""
    text = str(error).partition(", with args beginning with")[0]
    if _NO_DATA_COMMAND.match(text):
        text += " (this may be the address of a Redis Sentinel instead of the master)"
    return f"{type(error).__name__}: {text}"


def is_from_replica(reply: object) -> bool:
    """Return whether a reply is an error that only a replica returns, such as a demoted master."""
    return isinstance(reply, exceptions.ResponseError) and (
        isinstance(reply, exceptions.ReadOnlyError | exceptions.MasterDownError)
        or _REPLICA_CODE.search(str(reply)) is not None
    )


def is_access_denied(error: Exception) -> bool:
    """Return whether an error of this adapter was caused by wrong credentials or permissions."""
    cause = error.__cause__
    denials = (exceptions.AuthenticationError, exceptions.NoPermissionError)
    return isinstance(cause, denials) or str(cause).startswith(("WRONGPASS", "NOAUTH"))


def is_outage(error: Exception) -> bool:
    """Return whether an error reply means that the server accepts no writes at all."""
    if isinstance(error, _OUTAGE_ERRORS):
        return True
    code = str(error).partition(" ")[0]
    return code in _OUTAGE_CODES


def translated(error: Exception, event_id: str, topic: str) -> EventPublishError:
    """Translate an error or error reply to the error that ``IStoredEventPublisher`` specifies."""
    if isinstance(error, RejectedMessageError):
        return EventRejectedError(event_id, topic, str(error))
    if isinstance(error, NotSentError):
        return BrokerUnavailableError(event_id, topic, str(error))
    if isinstance(error, NoReplyError):
        return EventUnconfirmedError(event_id, topic, str(error))
    if is_outage(error):
        return BrokerUnavailableError(event_id, topic, describe(error))
    return EventPublishError(event_id, topic, describe(error))
