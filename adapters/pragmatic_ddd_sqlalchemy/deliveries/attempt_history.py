"""The text in a delivery's ``traceback`` column: its recent errors, and the latest traceback.

::

    Recent attempts:
      attempt 1 at 2026-03-14T15:09:26Z: TimeoutError: timed out
      attempt 2 (not counted) at 2026-03-14T15:09:28Z: ConnectionError: refused

    Traceback (most recent call last):
      ...

A stored text may also be a plain traceback.

The text lists the last five failed attempts, in lines of up to 400 characters, and has at most
20,000 characters in all. Consecutive failures that use no attempt share one line, which shows the
latest. A replay keeps the lines, and counts from 1 again, which that attempt's line says. They are
removed when the delivery is done, erased or purged.
"""

import datetime as dt
import re

from pragmatic_ddd.ports.deliveries import DeliveryResult
from pragmatic_ddd_sqlalchemy.rows import truncated

MAX_TRACEBACK_LENGTH = 20_000

_HEADING = "Recent attempts:\n"
_COUNTED = re.compile(r"  attempt \d+ at ")
_MAX_ATTEMPTS = 5
_MAX_LINE_LENGTH = 400


def with_attempt(stored: str | None, attempt: int, now: dt.datetime, result: DeliveryResult) -> str:
    """Return the column's text after another failure, given its text so far."""
    label = (
        f"  attempt {attempt} at " if result.counted else f"  attempt {attempt} (not counted) at "
    )
    lines = _lines_of(stored or "")
    # An outage or a RetryLater can recur without limit, and must not displace the real errors.
    if lines and not result.counted and lines[-1].startswith(label):
        lines.pop()
    error = " ".join(result.error.split())
    note = " (after a replay)" if attempt == 1 and any(map(_COUNTED.match, lines)) else ""
    lines.append(f"{label}{now:%Y-%m-%dT%H:%M:%SZ}{note}: {error}")
    history = _HEADING + "".join(f"{_shortened(line)}\n" for line in lines[-_MAX_ATTEMPTS:])
    if result.traceback:
        history += "\n"
    traceback = result.traceback[len(history) - MAX_TRACEBACK_LENGTH :]  # the cause is at its end
    return truncated(history + traceback, MAX_TRACEBACK_LENGTH)


def _lines_of(stored: str) -> list[str]:
    if not stored.startswith(_HEADING):
        return []
    return stored.removeprefix(_HEADING).partition("\n\n")[0].splitlines()


def _shortened(line: str) -> str:
    return line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"
