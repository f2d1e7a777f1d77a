"""Keeps the temporary files of a test run in memory.

The tests kill processes, never the machine, so SQLite need not wait for the disk.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

_MEMORY = Path("/dev/shm")
_SCRATCH_BYTES = 8 * 2**30


@contextlib.contextmanager
def temporary_files_in_memory() -> Iterator[None]:
    """Set ``TMPDIR`` to a new folder in memory, unless it is set or the memory is too small."""
    if "TMPDIR" in os.environ or not _has_enough_memory():
        yield
        return
    with (
        tempfile.TemporaryDirectory(dir=_MEMORY, prefix="", ignore_cleanup_errors=True) as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("TMPDIR", folder)
        patch.setattr(tempfile, "tempdir", folder)  # it has cached the previous folder
        yield


def _has_enough_memory() -> bool:
    if not _MEMORY.is_dir() or os.statvfs(_MEMORY).f_flag & os.ST_NOEXEC:
        return False
    return shutil.disk_usage(_MEMORY).free >= _SCRATCH_BYTES
