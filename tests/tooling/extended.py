"""Decides which tests are ``extended``, and so never run in ``make test``.

Starting a Python interpreter and importing the library costs as much CPU time as dozens of other
tests. A test that does so needs the ``extended`` marker, and fails without it.
"""

import contextlib
import multiprocessing.util
import os
import re
import subprocess
from collections.abc import Iterator

import pytest

# All tests in these folders are extended, so `make test` does not even collect them.
FOLDERS = (
    "tests/adapters/rocketmq_grpc",
    "tests/docs",
    "tests/examples",
    "tests/model",
    "tests/wheel",
)
_GRPC_SERVICES = {"grpc-python", "rocketmq-grpc"}
# `make test` runs no test with one of these markers.
_MAY_START_INTERPRETERS = ("extended", "service", "slow")
# Python itself, or a script of a virtual environment, anywhere in a command or a shell's line.
_INTERPRETER = re.compile(r"(^|[\s/])python[\d.]*t?(\s|$)|\.venv[^/\s]*/bin/")


def is_implicitly_extended(item: pytest.Item) -> bool:
    """Return whether a test is extended because of its folder, or needs ``.venv-grpc``."""
    services = {service for mark in item.iter_markers("service") for service in mark.args}
    is_in_folder = any(item.nodeid.startswith(f"{folder}/") for folder in FOLDERS)
    return is_in_folder or bool(services & _GRPC_SERVICES)


@contextlib.contextmanager
def require_marker_for_interpreters(item: pytest.Item) -> Iterator[None]:
    """Fail a test without the marker when it, or one of its fixtures, starts an interpreter."""
    popen = subprocess.Popen.__init__
    spawn = multiprocessing.util.spawnv_passfds

    def checked_popen(process, args, *arguments, **options):
        _reject_interpreter(args)
        popen(process, args, *arguments, **options)

    def checked_spawn(path, args, descriptors):
        _reject_interpreter(path)
        return spawn(path, args, descriptors)

    # An audit hook would see more, but would also run for every call of id().
    with pytest.MonkeyPatch.context() as patch:
        if not any(item.get_closest_marker(name) for name in _MAY_START_INTERPRETERS):
            patch.setattr(subprocess.Popen, "__init__", checked_popen)
            patch.setattr(multiprocessing.util, "spawnv_passfds", checked_spawn)
        yield


def _reject_interpreter(command) -> None:
    words = command if isinstance(command, list | tuple) else [command]
    line = " ".join(map(os.fsdecode, words))
    if _INTERPRETER.search(line):
        pytest.fail(f"add @pytest.mark.extended, because this test starts an interpreter: {line}")
