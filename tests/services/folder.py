"""State folders of the services: atomic creation and locking."""

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

#: Contains one folder per service.
STATE = Path(__file__).resolve().parents[2] / "build" / "services"

#: The subfolder for temporary files, emptied at each start.
TEMPORARY = "tmp"

#: Whether databases wait for the disk. Their data survives a killed process either way.
FSYNC = os.environ.get("PRAGMATIC_DDD_FSYNC") != "off"


def make_whole(directory: Path, fill: Callable[[Path], None]) -> None:
    """Create a directory unless it exists; an interrupted ``fill`` leaves none behind."""
    if directory.exists():
        return
    part = directory.with_name(directory.name + ".part")
    shutil.rmtree(part, ignore_errors=True)
    part.mkdir(parents=True)
    fill(part)
    part.rename(directory)


@contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """Create the directory and lock it against other threads and processes."""
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
