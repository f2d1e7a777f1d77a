"""The description of a server that ``Service`` needs in order to run it."""

import signal
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from tests.services.port import Port


class IServer(Protocol):
    """A server that runs in the foreground and has a readiness check."""

    @property
    @abstractmethod
    def name(self) -> str:
        """The name used on the command line."""

    @property
    @abstractmethod
    def folder(self) -> Path:
        """The folder for its data and log."""

    @property
    @abstractmethod
    def url(self) -> str:
        """The address for clients."""

    @property
    @abstractmethod
    def ports(self) -> Sequence[Port]:
        """Every port that it listens on."""

    @property
    @abstractmethod
    def packages(self) -> Mapping[str, str]:
        """The Debian package to install for each program that it needs."""

    @property
    @abstractmethod
    def stop_signal(self) -> signal.Signals:
        """The signal for a clean shutdown that does not wait for clients."""

    @abstractmethod
    def prepare(self) -> None:
        """Download, create and write what is missing. Called before each launch.

        Raises:
            ServiceError: A step failed. It can be retried.
        """

    @abstractmethod
    def command(self) -> Sequence[str]:
        """Return the command that runs the server in the foreground, after ``prepare``."""

    @abstractmethod
    def environment(self) -> Mapping[str, str]:
        """Return additional environment variables."""

    @abstractmethod
    def answers(self) -> bool:
        """Return whether the server is ready. An ``OSError`` counts as not ready."""

    @abstractmethod
    def clean_up(self) -> None:
        """Stop leftover helper processes. Called only while the server is down."""
