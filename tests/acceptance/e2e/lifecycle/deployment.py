"""Starts and stops the service's processes, and runs an operator's commands."""

import shlex
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import httpx

from tests.acceptance.e2e.lifecycle.commands import Command
from tests.acceptance.e2e.lifecycle.model import Release
from tests.services import program
from tests.support.script import ROOT, child_environment

_MODULE = "tests.acceptance.e2e.lifecycle.service"
_APP = f"{_MODULE}:app"
_TIMEOUT_SECONDS = 120
_POLL_SECONDS = 0.5


class Deployment:
    """The processes and commands of one run. ``commands.log`` has each command with its output.

    Attributes:
        release: Applies to the next command or process. Running processes keep theirs.
        problems: The commands and processes that ended with an unexpected exit code.
    """

    def __init__(self, release: Release, folder: Path, omitted: Command | None) -> None:
        self.release = release
        self.problems: list[str] = []
        self._folder = folder
        self._omitted = omitted
        self._workers: list[subprocess.Popen[bytes]] = []

    def create_tables(self) -> None:
        self.execute(sys.executable, "-m", _MODULE)

    def follow(self, command: Command, names: Mapping[str, str] | None = None) -> None:
        """Run a guide's command with these names in place of its examples."""
        if command is self._omitted:
            return
        words = command.words({"shop:app": _APP, "shop.app:app": _APP, **(names or {})})
        if words[1] == "run":
            self.start(words, processes=1)
        else:
            self.execute(*words)

    def execute(self, *words: str, exit_code: int = 0) -> str:
        """Run a command, confirm if it asks, and return its standard output."""
        result = subprocess.run(
            _executable(words),
            input="y\n",
            cwd=ROOT,
            env=self._environment(),
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_SECONDS,
            check=False,
        )
        self._log(words, result.stderr + result.stdout)
        if result.returncode != exit_code:
            self.problems.append(
                f"`{shlex.join(words)}` exited with {result.returncode}, not {exit_code}"
            )
        return result.stdout

    def start(self, words: Sequence[str] = ("pragmatic-ddd", "run"), processes: int = 2) -> None:
        """Start workers. Once they are ready, stop the earlier ones, as a rolling deploy does."""
        earlier = list(self._workers)
        ports = [self._start_worker(words) for _ in range(processes)]
        with httpx.Client(trust_env=False) as http:
            self.wait(lambda: all(_is_ready(http, port) for port in ports), "the workers to start")
        self._stop(earlier)

    def stop(self) -> None:
        self._stop(list(self._workers))

    def close(self) -> None:
        for worker in self._workers:
            worker.kill()
            worker.wait()

    def wait(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while not condition():
            if any(worker.poll() is not None for worker in self._workers):
                raise ChildProcessError(f"a worker has exited; see {self._folder}/workers.log")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {_TIMEOUT_SECONDS} s for {what}")
            time.sleep(_POLL_SECONDS)

    def _start_worker(self, words: Sequence[str]) -> int:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        self._log(words, "")
        command = [*_executable(words), f"--health-port={port}"]
        with (self._folder / "workers.log").open("ab") as log:
            self._workers.append(
                subprocess.Popen(command, cwd=ROOT, env=self._environment(), stdout=log, stderr=log)
            )
        return port

    def _stop(self, workers: Sequence[subprocess.Popen[bytes]]) -> None:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            if exit_code := worker.wait(_TIMEOUT_SECONDS):
                self.problems.append(f"a worker exited with {exit_code} after SIGTERM")
            self._workers.remove(worker)

    def _environment(self) -> dict[str, str]:
        return child_environment(PRAGMATIC_DDD_APP=_APP, **self.release.variables())

    def _log(self, words: Sequence[str], output: str) -> None:
        with (self._folder / "commands.log").open("a") as log:
            log.write(f"{time.strftime('%X')} $ {shlex.join(words)}\n{output}\n")


def _executable(words: Sequence[str]) -> list[str]:
    name, *arguments = words
    if name == "pragmatic-ddd":
        return [str(Path(sys.executable).with_name(name)), *arguments]
    return [program.path(name), *arguments]


def _is_ready(http: httpx.Client, port: int) -> bool:
    try:
        return http.get(f"http://127.0.0.1:{port}/readyz").is_success
    except httpx.TransportError:
        return False
