"""Loopback TCP ports: configuration, reservation and probing."""

import os
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.services.error import ServiceError

HOST = "127.0.0.1"

_FIRST_FREE, _LAST_FREE = 20_000, 32_768


@dataclass(frozen=True)
class Port:
    """A port that an environment variable can override.

    Attributes:
        number: Where the server listens.
        variable: The environment variable that overrides it; None for a randomly chosen port.
    """

    number: int
    variable: str | None

    @classmethod
    def of(cls, name: str, default: int) -> Self:
        """Return the port of that name, moved by ``PRAGMATIC_DDD_<NAME>_PORT`` if that is set."""
        variable = f"PRAGMATIC_DDD_{name.upper().replace('-', '_')}_PORT"
        return cls(int(os.environ.get(variable) or default), variable)

    @classmethod
    def free(cls, count: int = 1) -> Self:
        """Return the first of ``count`` consecutive free ports, below the ephemeral range."""
        with cls.kept(count) as port:
            return port

    @classmethod
    @contextmanager
    def kept(cls, count: int = 1) -> Iterator[Self]:
        """Reserve ``count`` consecutive ports. A server can bind and rebind them in the block.

        Raises:
            ServiceError: No such range is free.
        """
        candidates = range(_FIRST_FREE, _LAST_FREE - count)
        for first in random.sample(candidates, len(candidates)):
            keepers = _keepers(range(first, first + count))
            if keepers:
                break
        else:
            raise ServiceError(f"could not find {count} consecutive free ports")
        try:
            yield cls(first, None)
        finally:
            for keeper in keepers:
                keeper.close()

    def beside(self, offset: int) -> Self:
        """Return the port at an offset from this one."""
        return type(self)(self.number + offset, self.variable)

    @property
    def address(self) -> str:
        """Host and port, as clients write it."""
        return f"{HOST}:{self.number}"

    @property
    def remedy(self) -> str:
        """Advice for when the port is in use."""
        return "stop it" + (f", or set {self.variable} to a free port" if self.variable else "")

    def accepts(self) -> bool:
        """Return whether the port accepts connections."""
        try:
            socket.create_connection((HOST, self.number), timeout=1).close()
        except OSError:
            return False
        return True

    def greeting(self, size_bytes: int) -> bytes:
        """Return the first bytes that the server sends to a new connection."""
        return self.answer(b"", size_bytes)

    def answer(self, question: bytes, size_bytes: int) -> bytes:
        """Send a request and return the first bytes of the response."""
        with socket.create_connection((HOST, self.number), timeout=2) as connection:
            connection.sendall(question)
            return connection.recv(size_bytes, socket.MSG_WAITALL)

    def listener(self) -> int | None:
        """Return the pid of the listening process, or None if there is none or it is hidden."""
        sockets = set(_listening(self.number))
        for process in Path("/proc").iterdir():
            if process.name.isdigit() and sockets.intersection(_open_files(process)):
                return int(process.name)
        return None

    def owner(self) -> str:
        """Describe the listening process."""
        pid = self.listener()
        with suppress(OSError):
            process = Path("/proc") / str(pid)
            program = (process / "comm").read_text().strip()
            return f"{program} (pid {pid}) in {(process / 'cwd').readlink()}"
        return "another process"


def _keepers(numbers: range) -> list[socket.socket]:
    """Bind a socket to each port without listening; return no sockets if any port is in use.

    SO_REUSEADDR is set after binding, so a server can bind the port but another reservation cannot.
    """
    keepers = []
    for number in numbers:
        keeper = socket.socket()
        keepers.append(keeper)
        try:
            keeper.bind((HOST, number))
        except OSError:
            for opened in keepers:
                opened.close()
            return []
        keeper.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return keepers


def _open_files(process: Path) -> list[str]:
    """Return the targets of a process's descriptors. It may close them or exit meanwhile."""
    found = []
    with suppress(OSError):
        for descriptor in (process / "fd").iterdir():
            with suppress(OSError):
                found.append(str(descriptor.readlink()))
    return found


def _listening(number: int) -> list[str]:
    """Return the sockets that listen on the port, as links in ``/proc/<pid>/fd`` name them."""
    listen, found = "0A", []
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError):
            for line in Path(table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == listen and int(fields[1].rpartition(":")[2], 16) == number:
                    found.append(f"socket:[{fields[9]}]")
    return found
