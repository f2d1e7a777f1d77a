"""The words with which the log, the health report and the commands describe a gap."""

import datetime as dt
import shlex
from collections.abc import Sequence

from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd.ports.positions import Position

_MAX_REASONS = 3
_MAX_MILLISECONDS = 253_402_300_799_000  # the end of the year 9999; a producer can choose any time


def with_time(reason: str, position: Position) -> str:
    """Add the time from which the publisher would resend, if it is known."""
    if position.last_ms is None:
        return reason
    read_until = dt.datetime.fromtimestamp(min(position.last_ms, _MAX_MILLISECONDS) // 1000, dt.UTC)
    return f"{reason}, and the last message read is from {read_until:%Y-%m-%dT%H:%M:%SZ}"


def stopped_topic(topic: str, reasons: Sequence[str]) -> str:
    """Return the problem of a topic with a gap in some of its partitions."""
    listed = list(reasons[:_MAX_REASONS])
    if others := reasons[_MAX_REASONS:]:
        listed.append(f"there is also a gap in {counted(len(others), 'other partition')}")
    return f"topic {topic} has a gap, so it is not read: {'; '.join(listed)}"


def skip_gap(topic: str) -> str:
    """Return the fix for ``stopped_topic``."""
    # The second command lacks the program's name, or it would be printed with this service's --app.
    return (
        f"to continue, run `pragmatic-ddd topics seek {shlex.quote(topic)} --to after-gap`. Only "
        "the topic's publisher can send the missing events again, with its own `resend` command"
    )
