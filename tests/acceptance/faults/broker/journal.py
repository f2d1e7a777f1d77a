"""The broker journal: one line per accepted message, including duplicates."""

import json
from pathlib import Path

import attrs

from tests.acceptance.tally import Arrival


@attrs.frozen(kw_only=True)
class Copy(Arrival):
    """One delivery of an event, as the broker recorded it.

    Attributes:
        sender: Process id of the publisher.
        at: When it was taken, in seconds of the wall clock.
    """

    sender: int
    at: float


def copies(journal: Path) -> list[Copy]:
    """Read the journal in arrival order, ignoring an incomplete last line."""
    if not journal.exists():
        return []
    return [Copy(**json.loads(line)) for line in journal.read_text().split("\n")[:-1]]
