"""The outbox store as the relay and the eager publisher call it: with a time and a size limit."""

import datetime as dt
import functools
import logging
import time
from collections.abc import Callable
from typing import cast

import attrs

from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.watchdog import watchdog
from pragmatic_ddd.ports.metrics import IEventMetrics, PublishPath
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_call import StoreCall, current_store_call

_logger = logging.getLogger(__name__)

_SHORTEST_DEFAULT_TIMEOUT = dt.timedelta(seconds=2)


def limited(
    store: IOutboxStore, config: OutboxRelayConfig, metrics: IEventMetrics, path: PublishPath
) -> IOutboxStore:
    """Return a proxy that runs every method of the store as a ``StoreCall``."""
    timeout = config.store_timeout or max(config.lease / 4, _SHORTEST_DEFAULT_TIMEOUT)
    return cast("IOutboxStore", _LimitedStore(store, config, metrics, path, timeout))


@attrs.frozen(eq=False)
class _LimitedStore:
    _store: IOutboxStore
    _config: OutboxRelayConfig
    _metrics: IEventMetrics
    _path: PublishPath
    _timeout: dt.timedelta
    # By method, after a timeout: a statement that is merely slow must get through eventually.
    _extended: dict[str, dt.timedelta] = attrs.field(factory=dict, init=False)

    def __getattr__(self, name: str) -> object:
        member = getattr(self._store, name)
        return functools.partial(self._call, name, member) if callable(member) else member

    def _call(
        self, name: str, method: Callable[..., object], /, *args: object, **kwargs: object
    ) -> object:
        call = StoreCall(
            timeout=self._extended.get(name, self._timeout), batch_bytes=self._config.batch_bytes
        )
        started = time.monotonic()
        token = current_store_call.set(call)
        try:
            with watchdog().watching(
                call.timeout.total_seconds(), lambda: self._on_timeout(name, call)
            ):
                result = method(*args, **kwargs)
        finally:
            current_store_call.reset(token)
        if self._extended and time.monotonic() - started < self._timeout.total_seconds():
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
        self._metrics.relay_failed()
        return call.timeout.total_seconds()
