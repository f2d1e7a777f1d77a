"""The words with which the log, the health report and the commands describe a gap."""

import shlex
from collections.abc import Sequence

from pragmatic_ddd.application.diagnosis import counted

_MAX_REASONS = 3


def stopped_topic(topic: str, reasons: Sequence[str]) -> str:
    """Return the problem of a topic with a gap in some of its partitions."""
    listed = list(reasons[:_MAX_REASONS])
    if others := reasons[_MAX_REASONS:]:
        listed.append(f"there is also a gap in {counted(len(others), 'other partition')}")
    return f"topic {topic} has a gap, so it is not read: {'; '.join(listed)}"


def skip_gap(topic: str) -> str:
    """Return the fix for ``stopped_topic``."""
    return (
        f"to continue, run `pragmatic-ddd topics seek {shlex.quote(topic)} --to after-gap`. Only "
        "the topic's publisher can send the missing events again"
    )
