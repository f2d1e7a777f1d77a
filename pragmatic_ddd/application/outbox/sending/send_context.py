"""What an event manager can learn from the outbox while it sends that outbox's messages.

It is passed in a context variable, so it also reaches an event manager behind a wrapper.
"""

from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar

import attrs

from pragmatic_ddd.application.outbox.store_internals import internals_of
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage


@attrs.define(eq=False)
class SendContext:
    """One call from the relay or the eager publisher to the event manager.

    Attributes:
        store: The outbox that holds the messages.
        heads: The first message of each aggregate in the call.
        monotonic: The clock that their lease deadlines refer to, in seconds.
    """

    store: IOutboxStore | None
    heads: Sequence[ClaimedMessage]
    monotonic: Callable[[], float]

    def latest_topics(self, broker: str) -> Collection[str]:
        """Return the topics in the latest 100 receipts, or none if the store cannot list them.

        Args:
            broker: The kind of broker whose topics count, such as ``rocketmq``.

        Raises:
            OutboxStoreError: The database failed.
        """
        internals = internals_of(self.store)
        return () if internals is None else internals.latest_topics(broker)

    def lease_seconds(self) -> float:
        """Return the time until the first lease expires."""
        return min(head.deadline for head in self.heads) - self.monotonic()


# None when the application calls the event manager itself.
current_send: ContextVar[SendContext | None] = ContextVar("outbox_send", default=None)
