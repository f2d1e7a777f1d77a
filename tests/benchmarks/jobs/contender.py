"""What every job queue must do in the writer's and the worker's process.

These processes import only the standard library and their contender, because their memory is
measured.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.jobs.call_log import CallLog

NOTE = "x" * 100
ORDINARY = "ordinary"
URGENT = "urgent"
WRITER = "writer"
WORKER = "worker"


class Handlers(NamedTuple):
    """How the worker runs jobs. ``concurrency`` applies to each kind of job."""

    is_async: bool
    concurrency: int
    sleep_seconds: float = 0
    kinds: tuple[str, ...] = (ORDINARY,)


class Setup(NamedTuple):
    """The configuration of both processes.

    Attributes:
        source: The folder that this library must be imported from.
        arguments: Passed to ``Application``.
    """

    url: str
    handlers: Handlers
    call_log: Path
    source: Path
    arguments: Mapping[str, object]


class Contender(ABC):
    """A job queue. The writer calls ``install`` and ``enqueue``, and the worker calls ``work``."""

    def __init__(self, setup: Setup, role: str) -> None:
        self.setup = setup
        self.handlers = setup.handlers
        self._call_log = CallLog(setup.call_log)

    @abstractmethod
    def install(self) -> None:
        """Create the tables, and prepare to enqueue."""

    @abstractmethod
    def enqueue(self, numbers: range, kind: str) -> None:
        """Enqueue these jobs in one transaction, if the queue has transactions."""

    @abstractmethod
    def work(self) -> None:
        """Run jobs until the process is killed."""

    def handle(self, number: int) -> None:
        self._call_log.record_start(number)
        self._call_log.record_finish(number)

    async def handle_async(self, number: int) -> None:
        self._call_log.record_start(number)
        if self.handlers.sleep_seconds:
            await asyncio.sleep(self.handlers.sleep_seconds)
        self._call_log.record_finish(number)
