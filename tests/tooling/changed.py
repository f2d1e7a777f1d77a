"""Runs the changed test files, and those in the folder that mirrors each changed module.

    python -m tests.tooling.changed [BASE]

A file has changed if it is untracked, or differs from the commit BASE. The default is HEAD.
"""

import argparse
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from tests.support import servers
from tests.support.script import ROOT

# The first matching prefix counts.
_MIRRORS = {
    "adapters/pragmatic_ddd_pytest/": "tests/adapters/pytest_plugin/",
    "adapters/pragmatic_ddd_rocketmq_remoting/": "tests/adapters/rocketmq/",
    "adapters/pragmatic_ddd_": "tests/adapters/",
    "pragmatic_ddd/": "tests/unit/",
}
_GRPC_TESTS = "tests/adapters/rocketmq_grpc/"


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tooling.changed")
    parser.add_argument("base", nargs="?", default="HEAD", metavar="BASE", help="such as main")
    base = parser.parse_args(arguments).base
    try:
        files = select_files(_changed_files(base, root), root)
    except subprocess.CalledProcessError as error:  # git has printed the reason
        return error.returncode
    if not files:
        print(f"No tests mirror the changes since {base}. To compare with a branch: BASE=main")
        return 0
    grpc_files = [file for file in files if file.startswith(_GRPC_TESTS)]
    other_files = [file for file in files if file not in grpc_files]
    status = _run_pytest(Path(sys.executable), other_files, root)
    if grpc_files and not servers.grpc_python().exists():
        print(f"The tests in {_GRPC_TESTS} need .venv-grpc; run `make setup`", file=sys.stderr)
        return status or 1
    grpc_status = _run_pytest(servers.grpc_python(), grpc_files, root)
    return status or grpc_status


def select_files(changed: Iterable[str], root: Path = ROOT) -> list[str]:
    """Return the test files for the changed files. All paths are relative to ``root``."""
    files = {file for name in changed for file in _files_for(name, root)}
    return sorted(file.relative_to(root).as_posix() for file in files)


def _files_for(changed: str, root: Path) -> list[Path]:
    if changed.startswith("tests/"):
        path = root / changed
        return [path] if path.match("test_*.py") and path.exists() else []
    for prefix, mirror in _MIRRORS.items():
        if changed.startswith(prefix):
            mirrored = root / (mirror + changed.removeprefix(prefix))
            return _nearest_tests(mirrored, root / "tests")
    return []


def _nearest_tests(mirrored: Path, top: Path) -> list[Path]:
    """Not every package has a folder of tests, so fall back to the one around it."""
    for folder in mirrored.parents:
        if folder.is_relative_to(top) and (files := list(folder.glob("test_*.py"))):
            return files
    return []


def _changed_files(base: str, root: Path) -> list[str]:
    commands = (
        # A module that has moved counts in both folders.
        ["git", "diff", "-z", "--name-only", "--no-renames", base, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    outputs = [subprocess.check_output(command, cwd=root, text=True) for command in commands]
    return [name for output in outputs for name in output.split("\0") if name]


def _run_pytest(python: Path, files: Sequence[str], root: Path) -> int:
    if not files:
        return 0
    status = subprocess.call([str(python), "-m", "pytest", *files], cwd=root)
    # All tests of these files may be slow.
    return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
