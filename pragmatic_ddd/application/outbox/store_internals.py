"""What the library's own store offers to the senders beyond ``IOutboxStore``.

These members are on ``store.internals``, so that they do not become public. The proxy in
``sending/store_calls.py`` covers them like the store's own methods.
"""

import datetime as dt
from abc import abstractmethod
from collections.abc import Collection, Sequence
from typing import Protocol

from pragmatic_ddd.application.inputs.arguments import offers
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, StoredMessage

INTERNALS = "internals"


class IStoreInternals(Protocol):
    """The methods that the core calls. They raise ``OutboxStoreError`` if the database fails."""

    @abstractmethod
    def claim_single(
        self, stored: StoredMessage, *, lease: dt.timedelta
    ) -> list[ClaimedMessage] | None:
        """Claim one row without reading it, or return ``None`` if the caller must use ``claim``."""

    @abstractmethod
    def claim_jobs(
        self,
        names: Collection[str],
        *,
        batch_size: int,
        lease: dt.timedelta,
        confirmed_token: str | None,
    ) -> list[ClaimedMessage]:
        """Like ``claim_pending``, but pass over all rows except the jobs with these names."""

    @abstractmethod
    def has_sendable(self, ids: Sequence[int]) -> bool:
        """Return whether one of these rows is its aggregate's oldest unsent, and has not failed."""

    @abstractmethod
    def latest_topics(self, broker: str) -> Collection[str]:
        """See ``SendContext.latest_topics``."""


def internals_of(store: object) -> IStoreInternals | None:
    """Return the internals of a store, or ``None`` for a custom store."""
    internals = getattr(store, INTERNALS, None)
    return internals if offers(internals, IStoreInternals) else None


def may_bypass_claim(store: IOutboxStore) -> bool:
    """Return false for a wrapper, or an override of ``claim``, which expect to see every claim."""
    for cls in type(store).__mro__:
        if INTERNALS in vars(cls):
            return getattr(store.claim, "__func__", None) is vars(cls).get("claim")
    return False
