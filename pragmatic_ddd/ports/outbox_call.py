"""The limits that the relay and the eager publisher put on one call of the outbox store.

They travel in a context variable, so they also reach a store that is wrapped or subclassed. A
store may ignore them: an overdue call is then logged and counted, but not interrupted.
"""

import datetime as dt
from collections.abc import Callable, Iterable
from contextvars import ContextVar

import attrs


@attrs.define(kw_only=True, eq=False)
class StoreCall:
    """One call of an ``IOutboxStore`` method that is in progress.

    Attributes:
        timeout: How long the call may take.
        batch_bytes: ``claim_pending`` takes no further message once the payloads reach this size.
        interrupt: Set by the store. Called from another thread when the timeout expires; makes
            the call stop waiting, and returns whether it could. Must not block.
    """

    timeout: dt.timedelta
    batch_bytes: int
    interrupt: Callable[[], bool] | None = None


# None where the application calls the store itself.
current_store_call: ContextVar[StoreCall | None] = ContextVar("store_call", default=None)


def batch_cutoff(payload_sizes: Iterable[int]) -> int | None:
    """Return after how many messages the current call's batch is full; ``None`` if it is not."""
    call = current_store_call.get()
    if call is None:
        return None
    remaining = call.batch_bytes
    for count, size in enumerate(payload_sizes, 1):
        remaining -= size
        if remaining <= 0:
            return count
    return None
