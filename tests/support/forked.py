"""Fork helpers for test scripts. Does not import pytest, which is slow to load."""

import os
import signal
import sys
import warnings
from collections.abc import Callable, Iterable

# A child that hangs is killed by SIGALRM, which fails the test.
_LONGEST_CHILD_SECONDS = 40


def fork() -> int:
    """Call ``os.fork`` without its warning about threads, which Python 3.15 can raise as an error.

    Some tests fork with running threads on purpose, and a worker of pytest-xdist always has some.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        return os.fork()


def in_child(work: Callable[[], object]) -> int:
    """Run ``work`` in a forked child that exits with 0 on success; return its pid."""
    child = fork()
    if child:
        return child
    signal.alarm(_LONGEST_CHILD_SECONDS)
    try:
        work()
    except BaseException as error:  # noqa: BLE001  # the process's outermost frame
        print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)


def exit_codes(children: Iterable[int]) -> list[int]:
    """Wait for the children and return their exit codes."""
    return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
