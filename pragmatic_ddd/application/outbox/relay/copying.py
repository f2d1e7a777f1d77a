"""The relay's rounds in which the database copies due rows to their deliveries.

A bulk is copied faster than any subscriber handles it, which takes CPU time from other events. So
the relay pauses between its batches while their subscribers have enough to do.
"""

import datetime as dt
import time
from collections.abc import Callable, Collection
from typing import Protocol

import attrs

from pragmatic_ddd.application.metrics import report_confirmed, wants_confirmed
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox_copy import Copied, CopyRequest

_PAUSE_SECONDS = 0.15
# Older rows are not paced. That bounds the delay for the bulks behind them, and for the outbox's
# lag. The rows of small commits count as older, because of their head start.
_MAX_PACED_AGE = dt.timedelta(seconds=10)
# A commit that ends a pause is probably small, and its head start puts it first.
_LIMIT_DURING_PAUSE = 10


class ICopier(Protocol):
    """Connects an outbox to the durable subscribers in its database."""

    def is_available(self) -> bool:
        """Return whether rows may bypass the event manager at the moment."""

    def has_due_rows(self) -> bool:
        """Return whether a round may find anything. That is cheaper than an empty copy."""

    def copy(self, request: CopyRequest) -> Copied | None:
        """Copy a batch and pass it to the workers, or return ``None`` to leave it to a claim."""

    def are_supplied(self, subscribers: Collection[str]) -> bool:
        """Return whether all have enough work. If so, the relay is woken when that ends."""


@attrs.define(kw_only=True, eq=False)
class CopyRounds:
    """Sizes, counts and paces the copies of one relay. Not thread-safe."""

    copier: ICopier
    config: OutboxRelayConfig
    metrics: IEventMetrics
    monotonic: Callable[[], float] = time.monotonic
    _paused_until: float = attrs.field(default=0.0, init=False)
    _bulk_subscribers: Collection[str] = attrs.field(default=(), init=False)

    def next(self) -> Copied | None:
        """Copy one batch; see ``ICopier.copy``.

        Raises:
            OutboxStoreError: The database failed. The batch may have been copied.
        """
        is_paused = bool(self.remaining_pause())
        size = self.config.batch_size
        request = CopyRequest(
            limit=min(size, _LIMIT_DURING_PAUSE) if is_paused else size,
            max_bytes=self.config.batch_bytes,
            reads_messages=wants_confirmed(self.metrics),
        )
        copied = self.copier.copy(request)
        if copied is None:
            return None
        for event_type in copied.event_types:
            self.metrics.published(event_type, PublishPath.RELAY)
        report_confirmed(self.metrics, copied.sent, PublishPath.RELAY)
        if not copied.is_full or copied.due_for > _MAX_PACED_AGE:
            self._paused_until = 0.0
        elif not is_paused:
            self._paused_until = self.monotonic() + _PAUSE_SECONDS
            self._bulk_subscribers = copied.waiting
        return copied

    def remaining_pause(self) -> dt.timedelta:
        """Return how long the next batch of a bulk can wait."""
        seconds = self._paused_until - self.monotonic()
        can_wait = seconds > 0 and self.copier.are_supplied(self._bulk_subscribers)
        return dt.timedelta(seconds=seconds if can_wait else 0)
