"""Runs each page in a fork of one process that has already imported ``pragmatic_ddd_app``.

That import takes longer than the code of most pages. A fork is otherwise like
``tests.support.page``: it has its own working directory, shares no state with other pages, and
exits normally.
"""

import gc
import importlib
import inspect
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.docs import mariadb_pages
from tests.support.page import run

PRELOADED = "pragmatic_ddd_app"
_TIMEOUT_SECONDS = 100
_OUTPUT = "page.log"


def run_in_fork(
    parent: subprocess.Popen[str], page: Path, folder: Path, mariadb_url: str | None = None
) -> tuple[int, str]:
    """Have a process that runs this module run a page. Return the exit code and the output.

    With a URL from ``page_databases``, the page uses MariaDB instead of SQLite.
    """
    assert parent.stdin is not None
    assert parent.stdout is not None
    print(json.dumps([str(page), str(folder), mariadb_url]), file=parent.stdin, flush=True)
    exit_code = int(parent.stdout.readline())
    return exit_code, (folder / _OUTPUT).read_text(errors="replace")


def main() -> None:
    inspect.getmembers(importlib.import_module(PRELOADED))  # loads the deferred exports
    gc.freeze()  # a collection in a fork would copy every memory page
    for request in sys.stdin:
        page, folder, mariadb_url = json.loads(request)
        for module in mariadb_pages.MODULES if mariadb_url else ():
            importlib.import_module(module)
        child = os.fork()
        if child == 0:
            _run_page(page, folder, mariadb_url)
            return
        _, status = os.waitpid(child, 0)
        print(os.waitstatus_to_exitcode(status), flush=True)


def _run_page(page: str, folder: str, mariadb_url: str | None) -> None:
    signal.alarm(_TIMEOUT_SECONDS)
    os.chdir(folder)
    sys.path[0] = folder
    sys.argv[1:] = [page]
    with Path(os.devnull).open("rb") as no_input, Path(_OUTPUT).open("wb") as output:
        os.dup2(no_input.fileno(), sys.stdin.fileno())
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    if mariadb_url:
        mariadb_pages.replace_sqlite(mariadb_url)
    # Another interpreter would use SQLite again.
    run(Path(page), frozenset(), starts_programs=not mariadb_url)


if __name__ == "__main__":
    main()
