"""Polls a condition until a deadline.

Imports only the standard library, because ``make services`` runs outside ``.venv``.
"""

import datetime as dt
import time
from collections.abc import Callable

_SHORTEST_POLL_SECONDS = 0.001
_LONGEST_POLL_SECONDS = 0.02


def holds(condition: Callable[[], object], limit: dt.timedelta) -> bool:
    """Wait at most ``limit`` until the condition is true, and return whether it became true."""
    return _poll(condition, limit.total_seconds())


def eventually(
    condition: Callable[[], object],
    describe: Callable[[], object] | None = None,
    *,
    seconds: float = 20,
) -> None:
    """Wait until the condition is true, or fail with the state that ``describe`` returns.

    The default is shorter than the default lease, so a test does not pass because a lease expired.
    """
    if not _poll(condition, seconds):
        state = f": {describe()}" if describe else ""
        raise AssertionError(f"the condition was not met within {seconds:g} s{state}")


def wait_for(condition: Callable[[], object], timeout_seconds: float, what: str) -> None:
    """Wait until the condition is true, for programs that report a ``TimeoutError``."""
    if not _poll(condition, timeout_seconds):
        raise TimeoutError(f"waited {timeout_seconds:g} s for {what}")


def _poll(condition: Callable[[], object], seconds: float) -> bool:
    """Take seconds, because workers wait for ``math.inf``, which a ``timedelta`` cannot hold."""
    deadline = time.monotonic() + seconds
    poll_seconds = _SHORTEST_POLL_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(poll_seconds)
        poll_seconds = min(2 * poll_seconds, _LONGEST_POLL_SECONDS)
    return True
