"""The ways in which a handler's call can end."""

import enum

import attrs

from pragmatic_ddd.application.durable.transaction_record import TransactionResult


class Succeeded(enum.Enum):
    """The handler has succeeded, or its condition was false."""

    MARKED = enum.auto()  # its transaction has marked the deliveries as DONE
    UNMARKED = enum.auto()


@attrs.frozen
class Throttled:
    """The handler was not called, because the rate limit allows no call during this claim."""


@attrs.frozen
class Skipped:
    """An operator's skip has interrupted the call. That skip stores the result."""


class EarlyCommit(enum.Enum):
    """Whether a statement of a failed handler, such as DDL on MySQL, has committed its marks."""

    NO = enum.auto()
    YES = enum.auto()
    UNKNOWN = enum.auto()  # the release of the queue checks it


@attrs.frozen(kw_only=True)
class Failed:
    """The call has raised an error, or has timed out.

    Attributes:
        error: The error to classify.
        transaction: How far its transaction got.
        early_commit: Whether that transaction's open marks are stored.
        is_own_failure: False if an outage, a shutdown or a cancellation has ended the call. A
            timeout is its own failure, unless the shutdown has stopped waiting.
        handler_package: The top-level package of the user's function, if that was called.
        seconds: How long the call took, without the wait for a rate limit.
        is_still_running: Whether the handler was abandoned after a timeout.
    """

    error: Exception
    transaction: TransactionResult
    early_commit: EarlyCommit
    is_own_failure: bool
    handler_package: str
    seconds: float
    is_still_running: bool = False


type CallResult = Succeeded | Throttled | Skipped | Failed
