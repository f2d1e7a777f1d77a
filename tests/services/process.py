"""Launches and tracks detached processes. Linux only, because it reads ``/proc``."""

import datetime as dt
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.services.error import ServiceError
from tests.support.waiting import holds

_FREEZE_LIMIT = dt.timedelta(seconds=30)


@dataclass(frozen=True)
class Process:
    """A process, identified by pid and start time because pids are reused.

    Attributes:
        pid: Its number.
        started: When it started, in clock ticks since the machine did.
    """

    pid: int
    started: int

    @classmethod
    def of(cls, pid: int) -> Self | None:
        """Return the process that has this pid now, or None when none is alive."""
        started = _start_time(pid)
        return None if started is None else cls(pid, started)

    @classmethod
    def read(cls, file: Path) -> Self | None:
        """Return the process that ``write`` noted in the file, or None when it is not alive."""
        try:
            pid, started = map(int, file.read_text().split())
        except OSError, ValueError:
            return None
        process = cls(pid, started)
        return process if process.is_alive() else None

    def write(self, file: Path) -> None:
        """Note pid and start time in the file."""
        file.write_text(f"{self.pid} {self.started}\n")

    def is_alive(self) -> bool:
        """Return whether the process is running. A zombie is not."""
        return _start_time(self.pid) == self.started

    def send(self, how: signal.Signals) -> None:
        """Send a signal, unless the process is gone."""
        if self.is_alive():
            os.kill(self.pid, how)

    def has_ended(self, limit: dt.timedelta) -> bool:
        """Wait at most ``limit`` for the end of the process; returns whether it came."""
        return holds(lambda: not self.is_alive(), limit)


def freeze(pid: int) -> None:
    """Send SIGSTOP and wait until it has taken effect. SIGCONT resumes the process.

    Linux delivers the signal to one thread, which stops the others when it next runs. Until then,
    the process can still respond to requests.

    Raises:
        ProcessLookupError: The process does not exist.
        ServiceError: It did not stop in time.
    """
    os.kill(pid, signal.SIGSTOP)
    if not holds(lambda: is_frozen(pid), _FREEZE_LIMIT):
        raise ServiceError(f"process {pid} did not freeze within {_FREEZE_LIMIT}")


def is_frozen(pid: int) -> bool:
    """Return whether SIGSTOP has suspended every thread of the process."""
    states = set()
    for thread in Path(f"/proc/{pid}/task").glob("[0-9]*"):
        with suppress(OSError):  # the thread has exited
            states.add(_stat_fields(thread)[0])
    return states == {"T"}


def processes_in(directory: Path, program: str) -> list[Process]:
    """Return every live process of that program whose working directory is this one."""
    found = []
    folder = directory.resolve()
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            runs_it = (entry / "comm").read_text().strip() == program
            if runs_it and (entry / "cwd").readlink() == folder:
                found.append(Process.of(int(entry.name)))
    return [process for process in found if process is not None]


def launch(
    command: Sequence[str], *, cwd: Path, log: Path, environment: Mapping[str, str]
) -> Process:
    """Start a detached server that survives Ctrl-C and the exit of this process.

    Raises:
        ServiceError: The command exited immediately.
    """
    # The shell says its pid and becomes the server, which closes the pipe.
    shell = ["setsid", "--fork", "sh", "-c", 'echo $$; exec "$@" >&2', "sh"]
    with log.open("ab") as output:
        started = subprocess.run(
            [*shell, *command],
            cwd=cwd,
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=output,
            check=True,
        )
    process = Process.of(int(started.stdout))
    if process is None:
        raise ServiceError(f"{command[0]} exited immediately", log)
    return process


def run(
    command: Sequence[str],
    *,
    log: Path,
    cwd: Path | None = None,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Run a command to its end; what it prints goes to the log.

    Raises:
        ServiceError: It failed, or there is no such program.
    """
    try:
        with log.open("ab") as output:
            done = subprocess.run(
                command,
                cwd=cwd,
                env={**os.environ, **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                check=False,
            )
    except FileNotFoundError as error:
        raise ServiceError(f"{command[0]} was not found; install it or add it to PATH") from error
    if done.returncode:
        raise ServiceError(f"{Path(command[0]).name} failed with exit code {done.returncode}", log)


def _stat_fields(folder: Path) -> list[str]:
    """Return the fields of ``stat`` that follow the name, which may contain spaces."""
    return (folder / "stat").read_text().rpartition(")")[2].split()


def _start_time(pid: int) -> int | None:
    try:
        fields = _stat_fields(Path(f"/proc/{pid}"))
    except OSError:
        return None
    state = fields[0]
    threads = int(fields[17])
    started = int(fields[19])
    # A zombie main thread with other live threads is still exiting and holds its ports.
    return None if state in "ZX" and threads <= 1 else started
