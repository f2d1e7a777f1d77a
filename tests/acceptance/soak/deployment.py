"""Two web processes and two workers. One of each is restarted; the other must show any leak."""

import contextlib
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import attrs
import httpx

from tests.support.script import ROOT, child_environment

_SERVICE = "tests.acceptance.soak.service"
_COMMAND_LINE = [sys.executable, "-m", "pragmatic_ddd_cli"]
_DEADLINE_SECONDS = 180


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@attrs.define(eq=False)
class Process:
    """A web process or a worker, which answers ``/readyz`` on its port."""

    name: str
    database_url: str
    logs: Path
    port: int = attrs.field(factory=_free_port, init=False)
    running: subprocess.Popen[bytes] = attrs.field(init=False)

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def start(self) -> None:
        if self.name.startswith("web"):
            command = [sys.executable, "-m", "uvicorn", f"{_SERVICE}:api", "--no-access-log"]
            command += ["--port", str(self.port)]
        else:
            command = [*_COMMAND_LINE, "run", "--app", f"{_SERVICE}:app"]
            command += ["--health-host", "127.0.0.1", "--health-port", str(self.port)]
        environment = child_environment(SOAK_DATABASE=self.database_url)
        with (self.logs / f"{self.name}.log").open("ab") as log:
            self.running = subprocess.Popen(
                command, cwd=ROOT, env=environment, stdout=log, stderr=log
            )

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + _DEADLINE_SECONDS
        while time.monotonic() < deadline and self.running.poll() is None:
            with contextlib.suppress(httpx.TransportError):
                if httpx.get(f"{self.address}/readyz", trust_env=False).is_success:
                    return
            time.sleep(0.5)
        raise RuntimeError(f"{self.name} has not become ready: see its log in {self.logs}")

    def stop(self) -> None:
        """Stop it as a deploy does, and fail if it had already exited or does not exit cleanly."""
        if self.running.poll() is not None:
            raise RuntimeError(f"{self.name} has exited with {self.running.returncode}")
        self.running.terminate()
        # After its shutdown, uvicorn raises the signal again.
        if self.running.wait(_DEADLINE_SECONDS) not in (0, -signal.SIGTERM):
            raise RuntimeError(f"{self.name} has stopped with {self.running.returncode}")

    def restart(self) -> None:
        self.stop()
        self.start()
        self.wait_until_ready()

    def kill(self) -> None:
        self.running.kill()
        self.running.wait()


def run_command(database_url: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run ``pragmatic-ddd`` on the service."""
    return subprocess.run(
        [*_COMMAND_LINE, *arguments, "--app", f"{_SERVICE}:app"],
        cwd=ROOT,
        env=child_environment(SOAK_DATABASE=database_url),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=_DEADLINE_SECONDS,
        check=False,
    )


@contextlib.contextmanager
def deployed(database_url: str, logs: Path) -> Iterator[dict[str, Process]]:
    """Create the tables and the topic, and run the processes until the end of the block."""
    for arguments in (["schema", "--create"], ["topics", "create"]):
        result = run_command(database_url, *arguments)
        if result.returncode:
            raise RuntimeError(result.stdout)
    names = ("worker", "worker-restarted", "web", "web-restarted")
    processes = {name: Process(name, database_url, logs) for name in names}
    with contextlib.ExitStack() as stack:
        # The workers start first, so that the new group has a position before the first job.
        for process in processes.values():
            process.start()
            stack.callback(process.kill)
            process.wait_until_ready()
        yield processes
        for process in processes.values():
            process.stop()
