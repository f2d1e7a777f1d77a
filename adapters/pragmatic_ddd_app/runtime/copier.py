"""Lets the relay of a service without a broker use the delivery store's copy statement.

The relay claims and sends the events itself, which is slower, while it traces them, with a subclass
of the store, and in ``run --once``.
"""

import datetime as dt
import functools
from collections.abc import Callable, Collection, Sequence

import attrs

from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.ports.deliveries import ClaimRequest
from pragmatic_ddd.ports.outbox_copy import Copied, CopyRequest
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.store.internals import StoreInternals


@attrs.frozen(eq=False)
class Copier:
    """Implements ``ICopier``.

    Attributes:
        outbox: The store's internals, with the relay's timeout and health check.
        wake_relay: Ends the relay's sleep.
        retention: How long finished deliveries are kept.
        is_tracing: Returns whether each send needs a span.
    """

    outbox: StoreInternals
    wake_relay: Callable[[], None]
    deliveries: SqlAlchemyDeliveryStore
    scheduler: DeliveryScheduler
    retention: dt.timedelta
    is_tracing: Callable[[], bool]

    def is_available(self) -> bool:
        return not self.is_tracing()

    def has_due_rows(self) -> bool:
        return self.outbox.has_due_rows()

    def copy(self, request: CopyRequest) -> Copied | None:
        return self.scheduler.submit_copy(functools.partial(self._copy, request))

    def watch_backlog(self, subscribers: Collection[str]) -> bool:
        return self.scheduler.watch_backlog(subscribers, on_end=self.wake_relay)

    def _copy(self, request: CopyRequest, claims: Sequence[ClaimRequest]) -> Copied | None:
        statement = functools.partial(
            self.deliveries.copy_in, request=request, claims=claims, retention=self.retention
        )
        return self.outbox.copy_due(statement)
