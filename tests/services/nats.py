"""NATS with JetStream, for the example of a broker adapter."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.services import program
from tests.services.port import HOST, Port


class Nats:
    """One server without authentication, which stores its streams in files."""

    name = "nats"
    stop_signal = signal.SIGINT
    ports_in_a_row = 1

    def __init__(self, folder: Path, port: Port) -> None:
        self.folder = folder
        self._port = port

    @property
    def url(self) -> str:
        return f"nats://{self._port.address}"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {"nats-server": "nats-server"}

    def prepare(self) -> None:
        return

    def command(self) -> Sequence[str]:
        return [
            program.path("nats-server"),
            "--jetstream",
            f"--addr={HOST}",
            f"--port={self._port.number}",
            f"--store_dir={self.folder / 'data'}",
        ]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        return self._port.answer(b"", 4) == b"INFO"  # it listens once JetStream has recovered

    def clean_up(self) -> None:
        return
