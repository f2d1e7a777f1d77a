"""``wait_until_handled`` in a test, where nothing is handled until the tester delivers it."""

import datetime as dt
import functools
import threading
from collections.abc import Awaitable, Callable, Sequence

import attrs

from pragmatic_ddd_sqlalchemy.operations.event_progress import AwaitedEvent
from pragmatic_ddd_sqlalchemy.primitives.event_loops import sleep

_LOCK_POLL_SECONDS = 0.001


@attrs.frozen(kw_only=True)
class DeliveringEventWaiter:
    """Implements ``IEventWaiter`` without waiting.

    Attributes:
        deliver: Delivers the pending events, and raises if one of the given ones is not handled.
        run: Calls a function where it can use the application's engine.
        run_async: The same for a coroutine.
    """

    deliver: Callable[[Sequence[AwaitedEvent]], None]
    run: Callable[[Callable[[], None]], None]
    run_async: Callable[[Callable[[], None]], Awaitable[None]]
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def wait(self, events: Sequence[AwaitedEvent], timeout: dt.timedelta) -> None:
        del timeout
        self.run(functools.partial(self._deliver_alone, events))

    async def wait_async(self, events: Sequence[AwaitedEvent], timeout: dt.timedelta) -> None:  # noqa: ASYNC109
        del timeout
        await self.run_async(functools.partial(self._deliver_alone, events))

    def shutdown(self) -> None: ...

    def _deliver_alone(self, events: Sequence[AwaitedEvent]) -> None:
        """Let concurrent requests take turns, whether they are threads or tasks."""
        while not self._lock.acquire(blocking=False):
            sleep(_LOCK_POLL_SECONDS)
        try:
            self.deliver(events)
        finally:
            self._lock.release()
