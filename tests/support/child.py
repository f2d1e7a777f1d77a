"""Runs a program concurrently with a test, and collects the lines that it prints."""

import queue
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.support.script import ROOT, child_environment, command_for


class Child:
    """A running program, and the lines that it prints."""

    def __init__(self, program: str, *arguments: object) -> None:
        self.process = subprocess.Popen(
            command_for(program, *arguments),
            cwd=ROOT,
            env=child_environment(PYTHONUNBUFFERED="1"),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.PIPE,
            text=True,
        )
        self._lines: queue.Queue[str | None] = queue.Queue()
        self.output: list[str] = []
        threading.Thread(target=self._read, daemon=True).start()

    def wait_for(self, enough: Callable[[list[str]], bool], *, within: float = 60) -> list[str]:
        """Collect lines until there are enough, and return all of them up to now."""
        deadline = time.monotonic() + within
        while not enough(self.output):
            try:
                line = self._lines.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError("\n".join(["not in time:", *self.output[-50:]])) from None
            if line is None:
                raise AssertionError("\n".join(["it has ended:", *self.output[-50:]]))
            self.output.append(line)
        return self.output

    def wait_for_line(self, text: str, *, within: float = 60) -> str:
        """Return the first line that contains a text."""
        lines = self.wait_for(lambda lines: any(text in line for line in lines), within=within)
        return next(line for line in lines if text in line)

    def tell(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def end(self, *, within: float = 30) -> int:
        """Wait until it has ended by itself, and return its exit status."""
        return self.process.wait(within)

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line.rstrip("\n"))
        self._lines.put(None)


@contextmanager
def started(program: str, *arguments: object) -> Iterator[Child]:
    """Start a program, and kill it at the end of the block if it is still running."""
    child = Child(program, *arguments)
    try:
        yield child
    finally:
        child.process.kill()
        child.process.wait()
        for pipe in (child.process.stdin, child.process.stdout):
            if pipe is not None:
                pipe.close()
