"""Makes a group wait if it has lost its position, and would handle old events again."""

import datetime as dt
from collections.abc import Callable
from typing import TypeAlias

from pragmatic_ddd.errors import SourceUnavailableError

CoveredSince: TypeAlias = Callable[[str], dt.datetime | None]
"""Returns the time from which a group recognizes a topic's duplicates, if it has read the topic.

It raises ``SourceUnavailableError`` if the database fails.
"""


class LostPositionError(SourceUnavailableError):
    """A source must not receive until an operator has set its group's position."""

    def __init__(
        self, *, group: str, topic: str, since: dt.datetime, resume: str, read_again: str
    ) -> None:
        """Take the commands that set the position to ``since``, and to the oldest message."""
        super().__init__(
            f"group {group} has read {topic} before, but the broker has no position for it, and "
            f"its subscribers would handle events from before {since:%Y-%m-%d %H:%M:%S} UTC "
            f"again. To continue from that time, run `{resume}`. That skips unread events if the "
            f"group had not read that far, so choose an earlier time if it was far behind, or if "
            f"an error from before a restart names one. To read everything again on purpose, run "
            f"`{read_again}`. The consumer then resumes without a restart"
        )
        self.topic = topic
