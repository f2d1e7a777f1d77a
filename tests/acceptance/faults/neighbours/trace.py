"""A record of handler calls that survives a crash and needs no database."""

import json
import os
import time
from pathlib import Path
from typing import NamedTuple

from tests.acceptance.faults.durable.verdict import Call


class Note(NamedTuple):
    """A point that a call has reached. ``at`` is a reading of the machine's monotonic clock."""

    what: str
    call: Call
    pid: int
    at: float
    amount: int = 0


class Trace:
    """Appends whole lines to one file, from any thread of any process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch()

    def write(self, what: str, call: Call, amount: int = 0) -> None:
        note = Note(what, call, os.getpid(), time.monotonic(), amount)
        with self._path.open("ab", buffering=0) as file:
            file.write(json.dumps(note).encode() + b"\n")

    def read(self, *kinds: str) -> list[Note]:
        """Return the notes of these kinds, oldest first."""
        rows = map(json.loads, self._path.read_text().split("\n")[:-1])
        return [Note(what, Call(*call), *rest) for what, call, *rest in rows if what in kinds]
