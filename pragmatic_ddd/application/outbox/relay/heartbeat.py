"""Tracks a relay's progress, to distinguish a stall from idleness and from an outage."""

import functools
import time
import weakref
from collections.abc import Callable, Sequence
from typing import cast

import attrs

from pragmatic_ddd.application.health import ComponentHealth
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.failure_classification import BrokerHealth
from pragmatic_ddd.application.outbox.sending.ordered import SendStrategy
from pragmatic_ddd.application.outbox.sending.results import Batch, Sender
from pragmatic_ddd.application.outbox.store_internals import INTERNALS
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage


@attrs.define(eq=False)
class Heartbeat:
    """Written by the relay's threads and read by any other, without locks.

    Progress is a round that starts or a store call that starts or ends, whether or not it succeeds.

    Attributes:
        config: The outbox settings.
        broker: Reports broker outages.
    """

    config: OutboxRelayConfig
    broker: BrokerHealth
    _progress_at: float = attrs.field(default=0.0, init=False)
    _asleep_until: float = attrs.field(default=0.0, init=False)
    _round_problem: str | None = attrs.field(default="starting", init=False)
    _claim_problem: str | None = attrs.field(default=None, init=False)
    _store_calls: dict[object, float] = attrs.field(factory=dict, init=False)
    _batches: Sequence["weakref.ref[Batch]"] = attrs.field(default=(), init=False)

    def reset(self) -> None:
        """Forget everything, before the first round and in a forked child."""
        self._round_problem, self._claim_problem = "starting", None
        self._store_calls, self._batches = {}, ()
        self.expect_round_in(0.0)

    def expect_round_in(self, seconds: float) -> None:
        """Record that the relay will sleep for this long, or is awake."""
        self._progress_at = time.monotonic()
        self._asleep_until = self._progress_at + seconds

    def round_ended(self, error: BaseException | None = None) -> None:
        """Record the result of a round."""
        self._round_problem = None if error is None else _failed_with(error)

    def watch_store(self, store: IOutboxStore) -> IOutboxStore:
        """Return a proxy that records the store's calls."""
        return cast("IOutboxStore", _Intercepted(store, self._call_store))

    def watch_delivery(self, strategy: SendStrategy) -> SendStrategy:
        """Return a proxy that records the batches, whose sends can then be timed."""
        return cast("SendStrategy", _WatchedDelivery(strategy, self._add_batch))

    def check(self) -> ComponentHealth:
        """Return the state of a running relay."""
        config = self.config
        limit = (config.stall_timeout or 2 * config.lease).total_seconds()
        store_limit = min(limit, (config.store_timeout or config.lease / 4).total_seconds())
        now = time.monotonic()
        waited = now - min(self._store_calls.copy().values(), default=now)
        if waited > store_limit:
            return ComponentHealth.not_ready(f"waiting for the database for {waited:.0f} s")
        silent = now - max(self._progress_at, self._asleep_until)
        if silent > limit and not self._is_sending():  # a send that hangs is found below
            return ComponentHealth.not_live(f"stalled: no progress for {silent:.0f} s")
        # Before the sends: a subscriber in this process may be waiting for the same database.
        if problem := self._claim_problem:
            return ComponentHealth.not_ready(problem)
        if (sending := self._longest_send_seconds()) > limit:
            return ComponentHealth.not_live(f"stalled: a send has not returned for {sending:.0f} s")
        problem = "the broker is unavailable" if self.broker.is_away else self._round_problem
        return ComponentHealth.not_ready(problem) if problem else ComponentHealth.ready()

    def _call_store(
        self, name: str, method: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        call, calls = object(), self._store_calls
        calls[call] = self._progress_at = time.monotonic()
        try:
            result = method(*args, **kwargs)
        except Exception as error:
            if name == "claim_pending":
                self._claim_problem = _failed_with(error)
            raise
        finally:
            self._progress_at = time.monotonic()
            del calls[call]
        if name in ("claim_pending", "has_due_rows", "copy_due"):
            self._claim_problem = None
            if self._round_problem == "starting":  # the first round may take long
                self._round_problem = None
        return result

    def _add_batch(self, batch: Batch) -> None:
        self._batches = [
            *(reference for reference in self._batches if reference() is not None),
            weakref.ref(batch),
        ]

    def _senders(self) -> list[Sender]:
        batches = [batch for reference in self._batches if (batch := reference()) is not None]
        return [sender for batch in batches for sender in batch.senders if not sender.is_done]

    def _is_sending(self) -> bool:
        return any(sender.call is not None for sender in self._senders())

    def _longest_send_seconds(self) -> float:
        return max((sender.call_seconds for sender in self._senders()), default=0.0)


def _failed_with(error: BaseException) -> str:
    # Not the error's text, which can contain a password or a payload.
    return f"the last round failed with {type(error).__name__}"


@attrs.frozen(eq=False)
class _Intercepted:
    _target: object
    _call: Callable[..., object]

    def __getattr__(self, name: str) -> object:
        member = getattr(self._target, name)
        if name == INTERNALS:
            return _Intercepted(member, self._call)
        return functools.partial(self._call, name, member) if callable(member) else member


@attrs.frozen(eq=False)
class _WatchedDelivery:
    _strategy: SendStrategy
    _on_batch: Callable[[Batch], None]

    def __getattr__(self, name: str) -> object:
        return getattr(self._strategy, name)

    def batch_of(self, claimed: Sequence[ClaimedMessage], stopped: Callable[[], bool]) -> Batch:
        batch = self._strategy.batch_of(claimed, stopped)
        self._on_batch(batch)
        return batch
