"""Applies the destination rule to the senders of one process, and holds their lease.

Senders only consult the latest decision. One thread repeats it, so a send costs no statement.
"""

import contextlib
import datetime as dt
import logging
import math
import os
import threading
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.background.deferral import DeferredError, deferrable
from pragmatic_ddd.application.background.periodic import PeriodicRunner, PeriodicTask
from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig, mode_of
from pragmatic_ddd.application.outbox.destination import rule
from pragmatic_ddd.application.outbox.destination.identity import (
    Destination,
    destination_of,
    is_on_broker,
)
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState
from pragmatic_ddd.application.outbox.sending.store_calls import with_limits
from pragmatic_ddd.application.outbox.store_internals import internals_of
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox_message import OutboxMode

_logger = logging.getLogger(__name__)
_misuse = MisuseLog(__name__)

# An outage must not hold up a shutdown. The lease then expires.
_RELEASE_TIMEOUT = dt.timedelta(seconds=3)

# Returns the record to store, or None to leave it unchanged.
RecordChange = Callable[[OutboxState], DestinationRecord | None]


class IDestinationRecords(Protocol):
    """Stores the record of one outbox. Each method can raise ``OutboxStoreError``."""

    @abstractmethod
    def read_destination(self, own: Destination, started_at: float) -> OutboxState:
        """Return the state for a sender that started at this monotonic time. It takes no lock."""

    @abstractmethod
    def update_destination(
        self, own: Destination, started_at: float, change: RecordChange
    ) -> OutboxState:
        """Lock the record and change it. Return the state that ``change`` was given."""

    @abstractmethod
    def latest_destinations(self, after: float | None) -> Sequence[str]:
        """Return the derived names in the latest receipts after a Unix time, the newest first."""


@attrs.define(eq=False)
class DestinationGates:
    """The gates of one store, which it offers as ``internals.destination_gates``.

    Attributes:
        records: The outbox's record.
        table: The outbox's name, for messages.
        opened_at: Rows from after this monotonic time count as this process's own, because a
            program may commit before it starts a relay.
        by_destination: Senders with the same destination share a gate, and so a lease.
    """

    records: IDestinationRecords
    table: str
    opened_at: float = attrs.field(init=False)
    by_destination: dict[Destination, "DestinationGate"] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.opened_at = time.monotonic()


@attrs.frozen(kw_only=True)
class _Decision:
    """The result of a check. It is replaced as a whole, so senders read it without a lock.

    Attributes:
        first_state: The first reading since the senders started.
        was_admitted: Whether any check since then has admitted them.
        is_retired: Whether a confirmed move has replaced their destination.
        is_final: Whether no later check could refuse them, which needs an outbox without a record.
        valid_until: The monotonic time at which a sender must repeat the check itself.
    """

    refusal: rule.Refusal | None = None
    first_state: OutboxState | None = None
    was_admitted: bool = False
    is_retired: bool = False
    is_final: bool = False
    valid_until: float = -math.inf


class DestinationGate:
    """Tells the senders of one destination what they may send. Thread-safe."""

    def __init__(
        self, own: Destination, records: IDestinationRecords, table: str, started_at: float
    ) -> None:
        self._own = own
        self._records = records
        self._table = table
        self._started_at = started_at
        self._reset()
        reset_in_child(self._reset)

    def _reset(self) -> None:
        # Reentrant, because a signal handler may shut a sender down.
        self._lock = threading.RLock()
        self._senders: weakref.WeakSet[object] = weakref.WeakSet()
        self._renewal: PeriodicRunner | None = None
        self._lease_id = os.urandom(6).hex()
        self._decision = _Decision()
        self._is_logged = False

    @property
    def refusal(self) -> rule.Refusal | None:
        """The result of the latest check."""
        return self._decision.refusal

    @contextlib.contextmanager
    def holding(self, sender: object) -> Iterator[None]:
        """Call ``enter`` and ``leave`` around a block."""
        self.enter(sender)
        try:
            yield
        finally:
            self.leave(sender)

    def enter(self, sender: object) -> None:
        """Hold a lease for a running sender, from the next check on. Idempotent."""
        is_first = not self._senders
        self._senders.add(sender)
        if is_first:
            self._decision = attrs.evolve(self._decision, valid_until=-math.inf)

    def leave(self, sender: object) -> None:
        """Undo ``enter``. The last sender releases the lease. Never raises."""
        if sender not in self._senders:
            return
        self._senders.discard(sender)
        if self._senders:
            return
        renewal = self._renewal
        self._renewal = None
        if renewal is not None:
            renewal.shutdown(_RELEASE_TIMEOUT)
        self._started_at = time.monotonic()
        self._decision = _Decision()
        self._is_logged = False

    def check(self, *, has_roles: bool = False) -> None:
        """Raise ``ConfigurationError`` unless this process may send the rows of other processes.

        Args:
            has_roles: Whether the error may offer ``roles=[]``, which only an ``Application`` has.

        Raises:
            OutboxStoreError: The database failed before the first decision.
        """
        self._refresh_if_due()
        if (refusal := self.refusal) is not None:
            problem = refusal.as_problem(self._table, self._own, has_roles=has_roles)
            raise ConfigurationError([str(problem)])

    def may_claim(self) -> bool:
        """Like ``check``, but log the refusal once instead of raising it."""
        self._refresh_if_due()
        self._log_refusal()
        return self.refusal is None

    def may_send_own_rows(self) -> bool:
        """Return whether it may send its own commits, which only a confirmed move forbids."""
        try:
            self.may_claim()
        except Exception as error:  # noqa: BLE001  # must not stop a worker
            _logger.debug("could not check the destination: %r", error)
        return self.refusal is None or not self._decision.is_retired

    def check_health(self) -> ComponentHealth:
        """Return the latest decision, without blocking."""
        if (refusal := self.refusal) is None:
            return ComponentHealth.ready()
        return ComponentHealth.not_ready(
            f"the outbox sends to {refusal.present}, {refusal.reason.value}, "
            f"and not to {self._own.name}"
        )

    def _refresh_if_due(self) -> None:
        if time.monotonic() < self._decision.valid_until:
            return
        with self._lock:
            if time.monotonic() >= self._decision.valid_until:
                self._refresh()

    def _refresh(self) -> None:
        """Repeat the decision. The caller holds the lock."""
        own = self._own
        last = self._decision
        try:
            state = self._records.read_destination(own, self._started_at)
        except OutboxStoreError as error:
            if last.first_state is None:
                raise
            _logger.debug("keeping the last decision on the destination: %s", error)
            self._keep(last)
            return
        first = last.first_state or state
        if first.can_store and not state.can_store:  # a migration may have renamed the table
            self._keep(last)
            return
        if state.can_store:
            state = self._store_change(state)
        else:
            state = rule.state_without_table(own, first, state, was_admitted=last.was_admitted)
        refusal = rule.decide(own, state, was_admitted=last.was_admitted)
        if refusal is not None:
            # From now on, any waiting row may have been written for the other destination.
            self._started_at = math.inf
        elif last.refusal is not None or not last.was_admitted:
            if own.has_no_broker and not last.was_admitted:
                self._warn_of_missing_broker(state)
            self._wait_for_handover(state)
            if self._is_logged:  # or its last word would be the refusal
                _logger.info("this process relays the rows of table %s again", self._table)
            self._is_logged = False
        decision = _Decision(
            refusal=refusal,
            first_state=first,
            was_admitted=last.was_admitted or refusal is None,
            is_retired=state.record is not None and state.record.retired == own.name,
            is_final=state.record is None and not state.can_store,
        )
        self._keep(decision)

    def _store_change(self, state: OutboxState) -> OutboxState:
        """Write the record if it changes, and return the state that the decision is based on."""
        if self._changed_record(state) is None:
            return state
        try:
            return self._records.update_destination(
                self._own, self._started_at, self._changed_record
            )
        except DeferredError:
            self._keep(self._decision)
            raise
        except OutboxStoreError as error:
            _logger.debug("could not record the destination, and will retry: %s", error)
            return state

    def _changed_record(self, state: OutboxState) -> DestinationRecord | None:
        if rule.decide(self._own, state, was_admitted=self._decision.was_admitted) is not None:
            return None
        if rule.leaves_record(self._own, state):
            return None
        lease_id = self._lease_id if self._senders else None
        record = rule.record_after_admission(self._own, state, lease_id)
        return None if state.is_stored and record == state.record else record

    def _warn_of_missing_broker(self, state: OutboxState) -> None:
        """A lost setting looks like the removal of a broker, which must keep working."""
        if broker := self._replaced_broker(state):
            _misuse.once("outbox-without-broker").warn(
                "this process has no broker, but takes over table %s from %s, whose consumers "
                "will miss its events. If it has lost its broker or event manager, stop and "
                "correct it, and recover those events with `pragmatic-ddd resend --since TIME`, "
                "from before the oldest of them. To remove the broker without this warning, set "
                "outbox.previous-destination to %s for one deploy",
                self._table,
                broker,
                broker,
            )

    def _replaced_broker(self, state: OutboxState) -> str | None:
        """Return the broker's destination that this sender replaces without a confirmation."""
        own = self._own
        record = state.record
        owned_since = None
        if record is not None:
            if own.previous != own.name and own.previous in record.admitted_at:
                return None
            if record.present == own.name:
                owned_since = record.since
            elif is_on_broker(record.present):
                return record.present
        # The record does not show a broker with several topics, or one with a chosen name.
        try:
            names = self._records.latest_destinations(owned_since)
        except OutboxStoreError as error:  # grants by column may not allow it
            _logger.debug("could not read the latest receipts: %s", error)
            return None
        if names and is_on_broker(names[0]) and own.previous not in names:
            return names[0]
        return None

    def _wait_for_handover(self, state: OutboxState) -> None:
        """Log a change of destination, and wait until displaced senders have noticed it."""
        own = self._own
        if rule.leaves_record(own, state):
            return
        record = state.record
        wait = rule.record_after_admission(own, state, None).since - state.now
        if record is not None and record.present != own.name:
            _logger.info("table %s now sends to %s, not %s", self._table, own.name, record.present)
            if wait > 0:
                self._warn_of_displaced_senders(record.present)
        if wait > 0:
            time.sleep(min(wait, rule.HANDOVER_SECONDS))  # the database clock may have stepped back

    def _warn_of_displaced_senders(self, displaced: str) -> None:
        if self._own.previous == displaced:
            _misuse.always("destination-moved").warn(
                "outbox.previous-destination moves table %s from %s to %s, and stops the running "
                "senders: remove the setting after this deploy. If this is the wrong database, "
                "stop this process, restart those senders, and use `pragmatic-ddd resend`",
                self._table,
                displaced,
                self._own.name,
            )
            return
        _misuse.always("other-destination").warn(
            "a running process was sending the rows of table %s to %s, and this one takes them "
            "back for %s: stop the process with the wrong broker or topic, and recover what it "
            "has sent with `pragmatic-ddd resend`",
            self._table,
            displaced,
            self._own.name,
        )

    def _keep(self, decision: _Decision) -> None:
        """Let the senders use a decision, and plan the next check."""
        if decision.is_final:
            seconds = math.inf
        elif self._senders:
            seconds = rule.LEASE_SECONDS  # the thread replaces it sooner, unless it is suspended
        else:
            seconds = rule.CHECK_SECONDS if decision.refusal is None else 0.0
        self._decision = attrs.evolve(decision, valid_until=time.monotonic() + seconds)
        if self._senders and self._renewal is None and not decision.is_final:
            task = PeriodicTask(
                deferrable(self._renew), self._report_error, first_delay=_check_interval()
            )
            renewal = PeriodicRunner("outbox-destination", [task], on_stop=self._release)
            renewal.start()
            self._renewal = renewal

    def _renew(self) -> dt.timedelta:
        with self._lock:
            if self._senders and not self._decision.is_final:
                self._refresh()
                self._log_refusal()
        return _check_interval()

    def _report_error(self, error: BaseException) -> dt.timedelta:
        level = failure_level(error, otherwise=logging.DEBUG)  # the senders report an outage
        _logger.log(level, "could not check the destination of table %s: %r", self._table, error)
        return _check_interval()

    def _release(self) -> None:
        first = self._decision.first_state
        if first is not None and not (first.can_store and self._decision.was_admitted):
            return
        try:
            self._records.update_destination(self._own, self._started_at, self._without_lease)
        except Exception as error:  # noqa: BLE001  # the thread's outermost frame
            _logger.debug("could not release the lease, which will expire: %r", error)

    def _without_lease(self, state: OutboxState) -> DestinationRecord | None:
        record = state.record
        if record is None or self._lease_id not in record.leases or self._senders:
            return None
        leases = dict(record.leases)
        del leases[self._lease_id]
        return attrs.evolve(record, leases=leases)

    def _log_refusal(self) -> None:
        if (refusal := self.refusal) is not None and not self._is_logged:
            self._is_logged = True
            problem = refusal.as_problem(self._table, self._own)
            own_rows = "" if self._decision.is_retired else ", and sends only its own commits"
            _logger.error("this process relays nothing%s: %s", own_rows, problem)


def gate_for(
    store: object, publisher: object, config: OutboxRelayConfig, metrics: IEventMetrics
) -> DestinationGate | None:
    """Return a sender's gate, or ``None`` if its store or event manager cannot be checked."""
    gates = getattr(internals_of(store), "destination_gates", None)
    if not isinstance(gates, DestinationGates) or mode_of(store) is not OutboxMode.RELAY:
        return None
    own = destination_of(publisher, config)
    if own is None:
        return None
    if own not in gates.by_destination:
        records = with_limits(gates.records, config, metrics, PublishPath.RELAY)
        gates.by_destination[own] = DestinationGate(own, records, gates.table, gates.opened_at)
    return gates.by_destination[own]


def _check_interval() -> dt.timedelta:
    return dt.timedelta(seconds=rule.CHECK_SECONDS)
