"""Notices a task that has stopped reading the binary log.

On MariaDB, Debezium's own reconnect can skip the rest of a transaction that has a SAVEPOINT, so it
is turned off, on MySQL too. A task whose connection has gone silent then stays ``RUNNING`` until it
is restarted from its committed offset.

A task is restarted if rows wait and it makes no progress for 30 s, or for twice its
``connect.keep.alive.interval.ms``. Without read-back or ``Describe`` on the heartbeat topic, that
takes at least 150 s, so ``offset.flush.interval.ms`` must be below that.
"""

import time
from collections.abc import Callable, Mapping

import attrs

KEEP_ALIVE = "connect.keep.alive"

_DEFAULT_SECONDS = 30.0
# The offset moves only every offset.flush.interval.ms, which is one minute by default.
_OFFSET_ONLY_SECONDS = 150.0
_MAX_DOUBLINGS = 5


def reconnects_itself(properties: Mapping[str, str]) -> bool:
    """Return whether a connector for MariaDB or MySQL with these properties would."""
    return properties.get(KEEP_ALIVE, "true").strip().lower() != "false"


def stall_seconds(properties: Mapping[str, str], *, sees_heartbeats: bool) -> float:
    """Return how long a healthy task may show no progress."""
    interval = properties.get(f"{KEEP_ALIVE}.interval.ms", "")
    # Debezium itself would reconnect after one to two intervals.
    seconds = 2 * int(interval) / 1000 if interval.isdecimal() else _DEFAULT_SECONDS
    return seconds if sees_heartbeats else max(seconds, _OFFSET_ONLY_SECONDS)


@attrs.define(eq=False)
class StallTimer:
    """Measures the time without progress. Not thread-safe."""

    clock: Callable[[], float] = time.monotonic
    _progress: object = attrs.field(default=None, init=False)
    _since: float = attrs.field(default=0.0, init=False)
    _restarts: int = attrs.field(default=0, init=False)

    def needs_restart(self, progress: object, seconds: float) -> bool:
        """Return whether ``progress`` has stayed the same for too long.

        The limit doubles with each restart that does not help, so that a slow start can finish.
        """
        if progress != self._progress:
            self._progress, self._since, self._restarts = progress, self.clock(), 0
        if self.clock() - self._since < seconds * 2 ** min(self._restarts, _MAX_DOUBLINGS):
            return False
        self._since, self._restarts = self.clock(), self._restarts + 1
        return True

    def reset(self) -> None:
        """Stop measuring, because the task has nothing to do or is not running."""
        self._progress = None
