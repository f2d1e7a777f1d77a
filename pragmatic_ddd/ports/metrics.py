"""Port for event metrics."""

import enum
from abc import abstractmethod
from typing import Protocol

from pragmatic_ddd.ports.outbox_message import Backlog


class PublishPath(enum.StrEnum):
    """How an event was published: by the eager publisher, by the relay, or without an outbox."""

    EAGER = "eager"
    RELAY = "relay"
    DIRECT = "direct"


class StallReason(enum.StrEnum):
    """Why a consumer's messages are held up: the inbox's database, a retry, or a slow handler."""

    DATABASE = "database"
    RETRY = "retry"
    SLOW_HANDLER = "slow_handler"


class IEventMetrics(Protocol):
    """Receives metrics. Methods must be thread-safe and must never block or raise.

    Labels have bounded cardinality: event types, paths and subscriber codes, but never ids. Each
    stored message is eventually counted by ``published`` or ``dead_lettered``, and again after a
    replay. The count is lost if the process is killed just after recording the result.

    A class may also define these optional methods:

    - ``sends_confirmed(confirmed: Sequence[Delivered], path: PublishPath)`` receives each batch of
      outbox messages that a sender has handled, to measure their retries and latency. A job
      without a key usually needs no sender, and ``published`` counts it at its commit.
    - ``relay_round_finished()`` is called after each relay round that did not raise, even if
      nothing was due or the broker is unavailable.
    - ``event_discarded(event_type: str)`` counts a message that the broker could not route to any
      consumer, and that is configured to be discarded.
    - ``skipped_by_connector(count: int)`` counts messages that a change data capture connector
      passed without sending, and that were stored again.
    - ``consumer_stalled(group: str, reason: StallReason, seconds: float)`` adds time during which
      at least one message of a broker consumer was held up.
    - ``subscriber_backlogs(group: str, backlogs: Sequence[SubscriberBacklog])`` records a periodic
      measurement of all subscribers of a group. Each application calls it from one thread
      of its own, which ends at its shutdown.
    - ``subscriber_call_timed(subscriber: str, duration: timedelta, latencies: list[timedelta])``
      records one call of a handler. ``latencies`` has the time since each of its events was raised
      or due, and is empty if the call has failed. Without this method, no call is timed.
    - ``command_conflicted(command: str, *, final: bool)`` counts an attempt of ``app.execute`` that
      has lost to a concurrent transaction. ``final`` means that it will not be retried.
    - ``handler_timed_out(subscriber: str, count: int)`` counts calls that exceeded their timeout.
    - ``subscriber_throttled(subscriber: str, seconds: float)`` adds time that a subscriber waits
      for its rate limit.
    - ``timer_fired(kind: TimerKind, event_type: str, lateness: timedelta)`` counts a fired timer.
    - ``timer_backlogs(outbox: str, timers: TimerBacklog, sagas: Sequence[SagaBacklog])`` records a
      periodic measurement of overdue timers and unfinished sagas.
    - ``saga_event_ignored(saga: str, event_type: str, reason: IgnoreReason)`` counts an event that
      reached no saga method.
    - ``message_unrecognized(group: str)`` counts a message that is neither a CloudEvent nor
      recognized by a decoder.
    """

    @abstractmethod
    def published(self, event_type: str, path: PublishPath) -> None:
        """Count a message that the broker confirmed and the outbox, if any, marked SENT.

        If the claim was lost first, the row's new owner counts the message when it resends it.
        """

    @abstractmethod
    def publish_failed(self, event_type: str, path: PublishPath, *, counted: bool) -> None:
        """Count a failed send. ``counted`` is whether it counts toward the attempt limit."""

    @abstractmethod
    def dead_lettered(self, event_type: str) -> None:
        """Count a message that became FAILED and needs an operator's attention.

        It is counted even if the claim was lost, because a duplicate count is safer than none.
        """

    @abstractmethod
    def left_to_relay(self, count: int) -> None:
        """Count messages that the eager publisher received but left for the relay to send."""

    @abstractmethod
    def lease_lost(self, path: PublishPath, count: int) -> None:
        """Count results rejected by fencing because the rows have a new owner."""

    @abstractmethod
    def consumed(self, event_type: str, subscriber: str) -> None:
        """Count an event that a subscriber handled."""

    @abstractmethod
    def consume_failed(self, event_type: str, subscriber: str, *, final: bool) -> None:
        """Count a subscriber failure. ``final`` means that it will not be retried."""

    @abstractmethod
    def relay_failed(self) -> None:
        """A relay round, a maintenance step or a store call of either path failed or timed out."""

    @abstractmethod
    def backlog(self, backlog: Backlog) -> None:
        """Record a periodic backlog measurement. Its age is the primary metric to alert on."""
