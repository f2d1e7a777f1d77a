"""The CPU time and the memory of a process and its descendants, on Linux."""

import os
from contextlib import suppress
from pathlib import Path

from tests.benchmarks.whole_path.server import cpu_seconds_of


def cpu_seconds(pid: int) -> float:
    """Include the children that have ended, such as the sessions of closed connections."""
    seconds = 0.0
    for member in _process_tree(pid):
        with suppress(OSError):  # it has just ended
            ticks = _status(member, "stat").rpartition(")")[2].split()[13:15]
            seconds += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + cpu_seconds_of(member)
    return seconds


def peak_memory_mib(pid: int) -> float:
    """Return the sum of the processes' peak resident memory."""
    return sum(_status_number(member, "VmHWM") for member in _process_tree(pid)) / 1024


def parent_of(pid: int) -> int:
    return _status_number(pid, "PPid")


def _process_tree(pid: int) -> list[int]:
    tree = [pid]
    with suppress(OSError):  # it has just ended
        for child in _status(pid, f"task/{pid}/children").split():
            tree += _process_tree(int(child))
    return tree


def _status_number(pid: int, name: str) -> int:
    return int(_status(pid, "status").partition(f"\n{name}:")[2].split()[0])


def _status(pid: int, file: str) -> str:
    return Path(f"/proc/{pid}/{file}").read_text()
