"""Prints the path of a Python that can run Oban. The Makefile runs this file as a script."""

import os
import subprocess
import sys
from pathlib import Path

_CHECK = "import ensurepip, sys; sys.exit(sys.version_info < (3, 12))"
_NAMES = [f"python3.{minor}" for minor in range(12, 20)]


def main() -> None:
    # pyenv's shims run only the selected versions, so its installations are searched too.
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    folders = [*map(Path, os.get_exec_path()), *sorted(pyenv.glob("versions/*/bin"))]
    candidates = [folder / name for folder in folders for name in _NAMES]
    for python in filter(Path.is_file, [Path(sys.executable), *candidates]):
        if subprocess.run([python, "-c", _CHECK], capture_output=True, check=False).returncode == 0:
            print(python)
            return
    sys.exit(
        "PARTS=jobs requires Python 3.12 or newer for Oban, and found none on PATH or in pyenv; "
        "select one with: make PYTHON=/path/to/python3.12 ..."
    )


if __name__ == "__main__":
    main()
