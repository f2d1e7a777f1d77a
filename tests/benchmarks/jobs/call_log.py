"""Records the calls of the handlers in shared memory, which costs a worker no system call."""

import mmap
import time
from pathlib import Path

_TIME_BYTES = 8
_JOB_BYTES = 2 * _TIME_BYTES + 1


class CallLog:
    """The start, the end and the number of calls of each job, by its number.

    The times are comparable, because all processes share the monotonic clock.
    """

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            memory = memoryview(mmap.mmap(file.fileno(), 0))
        self.jobs = len(memory) // _JOB_BYTES
        times = memory[: -self.jobs].cast("d")
        self.started_at = times[: self.jobs]
        self.finished_at = times[self.jobs :]
        self._calls = memory[-self.jobs :]

    @classmethod
    def create(cls, path: Path, jobs: int) -> "CallLog":
        path.write_bytes(bytes(jobs * _JOB_BYTES))
        return cls(path)

    def record_start(self, number: int) -> None:
        self.started_at[number] = time.monotonic()

    def record_finish(self, number: int) -> None:
        self.finished_at[number] = time.monotonic()
        self._calls[number] += 1

    def finished(self, numbers: range) -> int:
        """Return how many of these jobs have finished."""
        return len(numbers) - bytes(self._calls[numbers.start : numbers.stop]).count(0)

    def problem(self) -> str | None:
        """Describe the jobs that did not run exactly once, if there are any."""
        calls = bytes(self._calls)
        missing = calls.count(0)
        repeated = self.jobs - missing - calls.count(1)
        if not missing and not repeated:
            return None
        return f"expected {self.jobs} jobs to run once, got {missing} missing, {repeated} repeated"
