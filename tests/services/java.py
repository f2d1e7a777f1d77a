"""The command line for Java servers."""

from collections.abc import Sequence
from pathlib import Path

from tests.services.folder import TEMPORARY


def java(jars: Path, folder: Path, options: Sequence[str]) -> list[str]:
    """Return a ``java`` command, to be followed by the main class and its arguments.

    Temporary files go into ``folder``: the JVM ignores ``TMPDIR`` and leaves them behind if killed.
    """
    return [
        "java",
        *options,
        "-XX:+UseSerialGC",
        "-XX:-UsePerfData",  # would always write to /tmp
        f"-Djava.io.tmpdir={folder / TEMPORARY}",
        "-cp",
        f"{jars}/*",
    ]


def source_program(source: Path) -> list[str]:
    """Return the arguments with which ``java`` compiles and runs one of the tests' own programs."""
    return ["--source", "25", str(source)]
