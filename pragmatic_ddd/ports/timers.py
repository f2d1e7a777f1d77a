"""The data types of scheduled events and sagas. A *timer* is a stored event with a due time."""

import datetime as dt
import enum

import attrs

from pragmatic_ddd.ports.outbox_message import OutboxMessage

# The aggregate type of the ticks of a schedule. A stored format: see ADR 0040.
TICK_AGGREGATE_TYPE = "pragmatic-ddd.recurring"


class TimerKind(enum.StrEnum):
    """What happens when a timer is due.

    Attributes:
        EVENT: Its event enters the outbox.
        RECURRING: A new event enters the outbox, and the timer moves to the next tick.
        TIMEOUT: Its event is delivered to the saga that scheduled it.
        EARLY: Its event has waited too long for a saga to start, and is dead-lettered.
    """

    EVENT = "EVENT"
    RECURRING = "RECURRING"
    TIMEOUT = "TIMEOUT"
    EARLY = "EARLY"


class SagaStatus(enum.StrEnum):
    """The state of a saga instance.

    Attributes:
        WAITING: Events have arrived for it, but no starting event.
        RUNNING: It has started.
        COMPLETED: It ignores further events.
    """

    WAITING = "WAITING"
    RUNNING = "RUNNING"
    COMPLETED = "COMPLETED"


class IgnoreReason(enum.StrEnum):
    """Why a saga has ignored an event.

    Attributes:
        COMPLETED: The instance had completed.
        MISSING: There was no instance, and the method has ``if_missing="ignore"``.
        CANCELLED: The timeout was cancelled or replaced after it had fired.
    """

    COMPLETED = "completed"
    MISSING = "missing"
    CANCELLED = "cancelled"


@attrs.frozen(kw_only=True)
class TimerChange:
    """Sets or cancels timers of one aggregate.

    Attributes:
        owner: The aggregate's type and id.
        name: The timer's name. ``None`` cancels all of them, and completes a saga.
        message: The event, or ``None`` to cancel. Its id is new, and is the timer's token.
        due: The due time, or the delay by the database's clock.
        kind: ``TIMEOUT`` or ``EARLY`` if the aggregate is a saga.
    """

    owner: tuple[str, str]
    name: str | None = None
    message: OutboxMessage | None = None
    due: dt.datetime | dt.timedelta = dt.timedelta()
    kind: TimerKind = TimerKind.EVENT


@attrs.frozen(kw_only=True)
class TimerBacklog:
    """The timers of one outbox that are due but have not fired.

    Attributes:
        overdue: Their number.
        oldest_overdue_age: How long the oldest has been due, or zero.
    """

    overdue: int = 0
    oldest_overdue_age: dt.timedelta = dt.timedelta()


@attrs.frozen(kw_only=True)
class SagaBacklog:
    """The unfinished instances of one saga.

    Attributes:
        name: The saga's name.
        running: The RUNNING instances.
        waiting: The WAITING instances.
        oldest_running_age: The age of the oldest running one, or zero.
    """

    name: str
    running: int = 0
    waiting: int = 0
    oldest_running_age: dt.timedelta = dt.timedelta()
