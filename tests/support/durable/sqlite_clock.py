"""SQLite's clock counts whole milliseconds, and a fast machine commits several times in one."""

import contextlib
import sqlite3

from tests.support.waiting import eventually

_NOW = "SELECT strftime('%Y-%m-%d %H:%M:%f', 'now')"


def wait_for_next_millisecond():
    """Wait until SQLite's time is later than any time that it or Python has returned so far.

    Aggregates whose events are stored in the same millisecond are claimed in no particular order.
    """
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        started_at = connection.execute(_NOW).fetchone()
        eventually(lambda: connection.execute(_NOW).fetchone() > started_at)
