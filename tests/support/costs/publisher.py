"""A no-op publisher that excludes broker cost from measurements."""

import datetime as dt
from collections.abc import Callable

import attrs

from pragmatic_ddd.ports import IStoredEventPublisher, OutboxMessage, Receipt

RECEIPT = "7F0000010000B9A2 0000000000012F4C@broker-a:3:1052"

_RECEIPT = Receipt(RECEIPT)


@attrs.define(eq=False)
class NoPublisher(IStoredEventPublisher):
    """Confirms everything at once.

    Attributes:
        expected: How many messages are to come, if anybody waits for them.
        when_done: Called with the last of them.
    """

    expected: int = 0
    when_done: Callable[[], None] = attrs.field(default=lambda: None)
    longest_call: dt.timedelta = dt.timedelta(seconds=1)
    side_by_side: int = 1

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self.expected -= 1
        if not self.expected:
            self.when_done()
        return _RECEIPT
