"""Tracks a relay's progress, to distinguish a stall from idleness and from an outage."""

import math
import time
import weakref
from collections.abc import Sequence

import attrs

from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.failure_classification import (
    BrokerHealth,
    describe_outage,
)
from pragmatic_ddd.application.outbox.sending.results import Batch, Sender
from pragmatic_ddd.application.outbox.sending.store_calls import StoreActivity
from pragmatic_ddd.application.outbox.sending.timeouts import DatabaseWait, Watch, watchdog
from pragmatic_ddd.application.outbox.store_internals import internals_of

# A connect that is interrupted, or has a timeout of its own, ends well before this. That is an
# outage, which a restart does not cure.
_TIMEOUTS_OF_A_STALL = 4


@attrs.define(eq=False)
class Heartbeat:
    """Written by the relay's threads and read by any other, without locks.

    Progress is a round that starts or a store call that starts or ends, whether or not it succeeds.

    Attributes:
        config: The outbox settings.
        broker: Reports broker outages.
        store: The outbox store.
        store_calls: Where the store's proxy records its calls.
    """

    config: OutboxRelayConfig
    broker: BrokerHealth
    store: object
    store_calls: StoreActivity = attrs.field(factory=StoreActivity, init=False)
    _asleep_until: float = attrs.field(default=0.0, init=False)
    _waited_until: float = attrs.field(default=-math.inf, init=False)
    _round_problem: str | None = attrs.field(default="starting", init=False)
    _claim_problem: str | None = attrs.field(default=None, init=False)
    _batches: Sequence[weakref.ref[Batch]] = attrs.field(default=(), init=False)

    def reset(self) -> None:
        """Forget everything, before the first round and in a forked child."""
        self._round_problem = "starting"
        self._claim_problem = None
        self.store_calls.running = {}
        self._batches = ()
        self.expect_round_in(0.0)

    def expect_round_in(self, seconds: float) -> None:
        """Record that the relay will sleep for this long, or is awake."""
        self._asleep_until = time.monotonic() + seconds

    def round_ended(self, error: BaseException | None = None) -> None:
        """Record the result of a round."""
        self._round_problem = None if error is None else _failed_with(error)

    def claim_succeeded(self) -> None:
        """Record that a query for due rows has succeeded."""
        self._claim_problem = None
        if self._round_problem == "starting":  # the first round may take long
            self._round_problem = None

    def claim_failed(self, error: Exception) -> None:
        """Record that the store has failed a claim, in any of the relay's threads."""
        self._claim_problem = _failed_with(error)

    def add_batch(self, batch: Batch) -> None:
        """Time the sends of a batch, for as long as it exists."""
        alive = [reference for reference in self._batches if reference() is not None]
        self._batches = [*alive, weakref.ref(batch)]

    def check(self) -> ComponentHealth:
        """Return the state of a running relay."""
        config = self.config
        if stall := check_connects(config, self.store):
            return stall
        limit = _stall_seconds(config)
        now = time.monotonic()
        # It may be waiting for a lock. A restart would not help, and could kill the holder.
        waited = now - min(self.store_calls.running.copy().values(), default=now)
        if waited > _overdue_seconds(config):
            return ComponentHealth.not_ready(f"waiting for the database for {waited:.0f} s")
        silent = now - max(self.store_calls.latest_at, self._asleep_until)
        if silent > limit and not self._is_sending():  # a send that hangs is found below
            return self._stalled(f"no progress for {silent:.0f} s")
        # Before the sends: a subscriber in this process may be waiting for the same database.
        if problem := self._claim_problem:
            return ComponentHealth.not_ready(problem)
        if (sending := self._longest_send_seconds()) > limit:
            return self._stalled(f"a send has not returned for {sending:.0f} s")
        problem = (
            describe_outage(self.broker) if self.broker.is_unavailable else self._round_problem
        )
        return ComponentHealth.not_ready(problem) if problem else ComponentHealth.ready()

    def _stalled(self, symptom: str) -> ComponentHealth:
        """The relay also stores deliveries, and so it may be waiting for a lock there."""
        now = time.monotonic()
        overdue_seconds = _overdue_seconds(self.config)
        delivery_calls = _watches_of(self.store, is_connect=False)
        if any(now - call.started_at > overdue_seconds for call in delivery_calls):
            self._waited_until = now
        # The send needs a moment to end once it has the lock.
        if now - self._waited_until <= overdue_seconds:
            return ComponentHealth.not_ready(f"waiting for the database: {symptom}")
        return ComponentHealth.not_live(f"stalled: {symptom}")

    def _senders(self) -> list[Sender]:
        batches = [batch for reference in self._batches if (batch := reference()) is not None]
        return [sender for batch in batches for sender in batch.senders if not sender.is_done]

    def _is_sending(self) -> bool:
        return any(sender.call is not None for sender in self._senders())

    def _longest_send_seconds(self) -> float:
        return max((sender.call_seconds for sender in self._senders()), default=0.0)


def check_connects(config: OutboxRelayConfig, store: object) -> ComponentHealth | None:
    """Return "not live" if a new connection to the store's database hangs, or else ``None``."""
    now = time.monotonic()
    # The watchdog's count, unlike the clock, stands still while the process is frozen.
    waits = [
        now - connect.started_at
        for connect in _watches_of(store, is_connect=True)
        if connect.timeouts >= _TIMEOUTS_OF_A_STALL
    ]
    longest = max(waits, default=0.0)
    if longest <= _stall_seconds(config):
        return None
    return ComponentHealth.not_live(
        f"stalled: a database call has not returned for {longest:.0f} s while connecting"
    )


def _watches_of(store: object, *, is_connect: bool) -> list[Watch]:
    database = getattr(internals_of(store), "database", None)
    return watchdog().watches_of(DatabaseWait(database, is_connect=is_connect))


def _stall_seconds(config: OutboxRelayConfig) -> float:
    return (config.stall_timeout or 2 * config.lease).total_seconds()


def _overdue_seconds(config: OutboxRelayConfig) -> float:
    """Return after how long a call counts as a wait for the database."""
    store_timeout = config.store_timeout or config.lease / 4
    return min(_stall_seconds(config), store_timeout.total_seconds())


def _failed_with(error: BaseException) -> str:
    # Not the error's text, which can contain a password or a payload.
    return f"the last round failed with {type(error).__name__}"
