"""How the senders of an ``Application`` pass its events and jobs to its own subscribers.

::

    event ──▶ event manager ──confirmed──┐
                                         ├──▶ one commit: store the deliveries, mark the row SENT
    local job ───────────────────────────┘

A hand-wired sender has ``NO_OWN_WORK``, and passes every row to its event manager.
"""

from collections.abc import Collection, Sequence
from typing import Final, Protocol

import attrs

from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import Delivered, OutboxMessage


class IOwnWork(Protocol):
    """Thread-safe. The methods raise ``OutboxStoreError`` if the database fails."""

    @property
    def group(self) -> str | None:
        """The group for which deliveries are stored, which is part of the outbox's destination."""

    def is_local_job(self, message: OutboxMessage, /) -> bool:
        """Return whether a message bypasses the event manager."""

    def local_job_names(self) -> Collection[str]:
        """Return the names of the rows that can be sent during an outage of the broker."""

    def to_publish(self, message: OutboxMessage, /) -> OutboxMessage:
        """Return the message that the event manager gets in place of a stored one."""

    def mark_sent(self, store: IOutboxStore, confirmed: Sequence[Delivered], /) -> int:
        """Store the deliveries of these messages in order, and do what ``store.mark_sent`` does."""

    def store_deliveries(self, messages: Sequence[OutboxMessage], /) -> None:
        """Store unclaimed rows as deliveries in order, or raise ``EventDeserializationError``."""


@attrs.frozen
class NoOwnWork:
    """Passes every row to the event manager, which stores it if there is a ``group``."""

    group: str | None = None

    def is_local_job(self, _: OutboxMessage, /) -> bool:
        """See ``IOwnWork``."""
        return False

    def local_job_names(self) -> Collection[str]:
        """See ``IOwnWork``."""
        return ()

    def to_publish(self, message: OutboxMessage, /) -> OutboxMessage:
        """See ``IOwnWork``."""
        return message

    def mark_sent(self, store: IOutboxStore, confirmed: Sequence[Delivered], /) -> int:
        """See ``IOwnWork``."""
        return store.mark_sent(confirmed)

    def store_deliveries(self, _: Sequence[OutboxMessage], /) -> None:
        """See ``IOwnWork``."""


NO_OWN_WORK: Final[IOwnWork] = NoOwnWork()
