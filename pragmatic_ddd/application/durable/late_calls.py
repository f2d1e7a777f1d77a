"""Keeps the leases of the calls that outlast a shutdown, so that no other process repeats them.

A thread cannot be stopped. It runs for as long as its process does, which may be long after the
shutdown: the program can continue, and Python waits for thread pools at exit.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Sequence

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.background.process import busy_pool_threads
from pragmatic_ddd.application.background.threads import JoinableThread
from pragmatic_ddd.application.durable.buffer import ClaimBuffer
from pragmatic_ddd.application.durable.leases import Leases
from pragmatic_ddd.application.durable.loop_watch import LoopWatch
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd.application.logs.log_fields import delivery_fields
from pragmatic_ddd.application.logs.permanent_failures import failure_level
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import ClaimedQueue

_logger = get_logger(__name__)

_TICK_SECONDS = 0.1
_RETRY_SECONDS = 1.0


class LateCalls:
    """Takes over the closed buffers of a stopped scheduler. It is started once.

    Attributes:
        on_end: Called after its last use of the store.
    """

    def __init__(
        self,
        processor: DeliveryProcessor,
        buffers: Sequence[ClaimBuffer],
        leases: Leases,
        loop: LoopWatch,
    ) -> None:
        self.on_end: Callable[[], None] = lambda: None
        self._processor = processor
        self._buffers = buffers
        self._leases = leases
        self._loop = loop
        self._ended: list[ClaimedQueue] = []
        self._pool_threads: dict[ClaimedQueue, set[threading.Thread]] = {}
        self._thread = JoinableThread("durable-late-calls", self._run)

    @property
    def exist(self) -> bool:
        """Whether such a call is still running."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Report the running calls, and keep their leases until they end."""
        items = [item for buffer in self._buffers for item in buffer.running()]
        if not (items or self._leases.kept):
            return
        for item in items:
            _logger.error(
                "subscriber %r is still handling event %s after durable.shutdown-timeout; unless "
                "it finishes before this process exits, the event is handled again",
                item.queue.subscriber,
                escape_controls(item.delivery.message.message_id),
                extra=delivery_fields(item.delivery, item.queue.subscriber),
            )
        if items and (error := self._leases.shutdown_error) is not None:
            _logger.log(
                failure_level(error),
                "cannot record the shutdown, so it counts as a crash: %s",
                error,
            )
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            self._thread.start()

    def _run(self) -> None:
        has_failed = False
        try:
            while held := self._collect():
                try:
                    self._round(held)
                except OutboxStoreError as error:
                    if not has_failed:
                        _logger.log(
                            failure_level(error),
                            "cannot renew or release a lease after the shutdown: %s",
                            error,
                        )
                    has_failed = True
                    self._ended = [queue for queue in self._ended if self._may_have_threads(queue)]
                    time.sleep(_RETRY_SECONDS)
        finally:
            self.on_end()

    def _collect(self) -> list[ClaimedQueue]:
        """Return the queues whose leases are still needed."""
        running = []
        for buffer in self._buffers:
            handlers = buffer.subscriber.handlers
            # A loop can be closed without cancelling its tasks, which then never end.
            can_end = not self._loop.is_closed or not all(
                handlers[item.delivery.message.event_type].uses_loop for item in buffer.running()
            )
            self._ended += buffer.collect()
            if can_end or not buffer.running():
                running += buffer.held()
        supervisor = self._processor.supervisor
        calls = [
            call for call in supervisor.calls() if not (call.uses_loop and self._loop.is_closed)
        ]
        self._ended += self._leases.collect_kept(supervisor.queues_of(calls))
        return running + self._ended + self._leases.kept

    def _round(self, held: Sequence[ClaimedQueue]) -> None:
        self._leases.renew(held)
        self._processor.supervisor.end_revoked()
        waiting = [queue for queue in self._ended if self._may_have_threads(queue)]
        if finished := [queue for queue in self._ended if queue not in waiting]:
            self._ended = [*waiting, *self._leases.release(finished)]
        time.sleep(_TICK_SECONDS)

    def _may_have_threads(self, queue: ClaimedQueue) -> bool:
        """Return whether a pool may be continuing the work of a cancelled call.

        Nothing shows whose work a thread does, so any that has been busy since then counts.
        """
        if queue.result is None or not queue.result.is_cancelled:
            return False
        busy = busy_pool_threads()
        self._pool_threads[queue] = self._pool_threads.get(queue, busy) & busy
        return bool(self._pool_threads[queue])
