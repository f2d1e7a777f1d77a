"""The proxy through which the relay and the eager publisher call the store.

It applies ``outbox.store-timeout`` and ``outbox.batch-bytes``, and times the calls for the relay's
health check.
"""

import datetime as dt
import functools
import time
from collections.abc import Callable
from typing import cast

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.metrics import record_metric
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.timeouts import watchdog
from pragmatic_ddd.application.outbox.store_internals import INTERNALS
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import StoreCall, current_store_call

_logger = get_logger(__name__)

_MIN_DEFAULT_STORE_TIMEOUT = dt.timedelta(seconds=2)


@attrs.define(eq=False)
class StoreActivity:
    """The monotonic times of a proxy's calls. Any thread may read them, without a lock.

    Attributes:
        running: When each unfinished call began.
        latest_at: When a call last began or ended, whether or not it succeeded.
    """

    running: dict[StoreCall, float] = attrs.field(factory=dict)
    latest_at: float = 0.0


def with_limits[StoreT](
    store: StoreT,
    config: OutboxRelayConfig,
    metrics: IEventMetrics,
    path: PublishPath,
    activity: StoreActivity | None = None,
) -> StoreT:
    """Return a proxy that runs every method of the store as a ``StoreCall``."""
    timeout = config.store_timeout or max(config.lease / 4, _MIN_DEFAULT_STORE_TIMEOUT)
    proxy = _LimitedStore(store, config, metrics, path, timeout, activity or StoreActivity())
    return cast("StoreT", proxy)


@attrs.frozen(eq=False)
class _LimitedStore:
    _store: object
    _config: OutboxRelayConfig
    _metrics: IEventMetrics
    _path: PublishPath
    _timeout: dt.timedelta
    _activity: StoreActivity
    # Longer timeouts for methods that timed out, so that a slow statement eventually completes.
    _extended: dict[str, dt.timedelta] = attrs.field(factory=dict)

    def __getattr__(self, name: str) -> object:
        member = getattr(self._store, name)
        if name == INTERNALS:
            return attrs.evolve(self, store=member)
        return functools.partial(self._call, name, member) if callable(member) else member

    def _call(
        self, name: str, method: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        call = StoreCall(
            timeout=self._extended.get(name, self._timeout), batch_bytes=self._config.batch_bytes
        )
        started = time.monotonic()
        activity = self._activity
        running = activity.running  # a forked child replaces it
        outer_call = current_store_call.set(call)
        try:
            running[call] = started
            activity.latest_at = started
            with watchdog().watching(
                call.timeout.total_seconds(), lambda: self._on_timeout(name, call)
            ):
                result = method(*args, **kwargs)
        finally:
            current_store_call.reset(outer_call)
            ended = time.monotonic()
            activity.latest_at = ended
            running.pop(call, None)
        if self._extended and ended - started < self._timeout.total_seconds():
            self._extended.pop(name, None)
        return result

    def _on_timeout(self, name: str, call: StoreCall) -> float:
        self._extended[name] = max(self._timeout, min(call.timeout * 2, self._config.lease))
        is_interrupted = call.interrupt is not None and call.interrupt()
        _logger.warning(
            "outbox %s: the database did not complete %s within %g s (outbox.store-timeout); %s",
            self._path,
            name,
            call.timeout.total_seconds(),
            "reconnecting" if is_interrupted else "the call cannot be interrupted, still waiting",
        )
        record_metric(self._metrics.relay_failed)
        return call.timeout.total_seconds()
