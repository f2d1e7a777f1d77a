"""One run of a contender: a new writer process and a new worker process, on empty storage."""

import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import attrs

from tests.benchmarks.jobs import usage
from tests.benchmarks.jobs.call_log import CallLog
from tests.benchmarks.jobs.contender import ORDINARY, WORKER, WRITER, Handlers, Setup
from tests.benchmarks.jobs.storage import Storage
from tests.support.costs.databases import BenchError
from tests.support.waiting import wait_for

ROOT = Path(__file__).resolve().parents[3]
_TIMEOUT_SECONDS = 600


@attrs.frozen(kw_only=True)
class Entry:
    """A contender on one kind of storage.

    Attributes:
        module: Its module in ``contenders``.
        source: The folder that this library is imported from.
    """

    module: str
    storage: Callable[[], AbstractContextManager[Storage]]
    source: Path = ROOT


class Child:
    """A process that runs ``child.py``."""

    def __init__(self, role: str, entry: Entry, setup: Setup) -> None:
        self._name = f"the {role} of {entry.module}"
        self._connection, child_connection = multiprocessing.Pipe()
        descriptor = child_connection.fileno()
        program = ["-m", f"{__package__}.child", role, entry.module, str(descriptor)]
        search_path = f"{entry.source}:{entry.source / 'adapters'}:{ROOT}"
        with child_connection:
            self._process = subprocess.Popen(
                [sys.executable, "-P", *program],  # -P keeps this checkout from coming first
                # Without cached bytecode, a worker's CPU time and memory include compiling.
                env=os.environ | {"PYTHONPATH": search_path, "PYTHONDONTWRITEBYTECODE": ""},
                pass_fds=[descriptor],
                process_group=0,  # so that Celery's pool can be killed with it
            )
        self.pid = self._process.pid
        self.send(setup)

    def send(self, request: object) -> None:
        self._connection.send(request)

    def receive(self) -> object:
        if not self._connection.poll(_TIMEOUT_SECONDS):
            raise BenchError(f"{self._name} did not reply within {_TIMEOUT_SECONDS} s")
        try:
            return self._connection.recv()
        except EOFError, ConnectionResetError:
            raise BenchError(f"{self._name} has ended; see its output above") from None

    def check_running(self) -> None:
        if (exit_code := self._process.poll()) is not None:
            raise BenchError(f"{self._name} has ended with exit code {exit_code}")

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        self._connection.close()


@attrs.frozen(kw_only=True)
class Deployment:
    """A writer that is ready to enqueue, and a worker that is ready to start."""

    writer: Child
    worker: Child
    storage: Storage
    call_log: CallLog

    def start_worker(self) -> None:
        self.worker.send(None)

    def enqueue(self, numbers: range, kind: str = ORDINARY) -> float:
        """Commit these jobs, and return the time at which the writer began."""
        self.writer.send((numbers, kind))
        return self.writer.receive()

    def wait_until_finished(self, numbers: range, *, at_least: int | None = None) -> None:
        expected = at_least or len(numbers)

        def have_finished() -> bool:
            self.worker.check_running()
            return self.call_log.finished(numbers) >= expected

        wait_for(have_finished, _TIMEOUT_SECONDS, f"{expected} jobs to finish")

    def measure_wait_ms(self, number: int, kind: str = ORDINARY) -> float:
        """Run one job, and return the time from the start of its transaction to its handler."""
        numbers = range(number, number + 1)
        began_at = self.enqueue(numbers, kind)
        self.wait_until_finished(numbers)
        return 1000 * (self.call_log.started_at[number] - began_at)

    def cpu_seconds(self) -> dict[str, float]:
        return {
            "writer": usage.cpu_seconds(self.writer.pid),
            "worker": usage.cpu_seconds(self.worker.pid),
            "server": self.storage.cpu_seconds(),
        }


@contextmanager
def deployed(entry: Entry, handlers: Handlers, jobs: int) -> Iterator[Deployment]:
    """Yield a deployment, and then check that each of its jobs has run exactly once."""
    with ExitStack() as stack:
        storage = stack.enter_context(entry.storage())
        log_path = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "calls"
        call_log = CallLog.create(log_path, jobs)
        setup = Setup(storage.url, handlers, log_path, entry.source, storage.arguments)
        writer = Child(WRITER, entry, setup)
        stack.callback(writer.kill)
        worker = Child(WORKER, entry, setup)
        stack.callback(worker.kill)
        writer.receive()
        worker.receive()
        yield Deployment(writer=writer, worker=worker, storage=storage, call_log=call_log)
    if problem := call_log.problem():
        raise BenchError(f"{entry.module}: {problem}")
