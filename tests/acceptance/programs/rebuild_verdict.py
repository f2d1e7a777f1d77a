"""Each program patches a bug into the library, and runs a rebuild scenario."""

import runpy
import sys

from pragmatic_ddd_sqlalchemy.read_models import loader, snapshot


def load_one_batch(folder):
    snapshot._NEWEST_FIRST += " LIMIT 250"
    _run(folder)


def keep_rows(folder):
    loader.empty_tables = lambda *_: None
    _run(folder)


def load_oldest_first(folder):
    snapshot._NEWEST_FIRST = snapshot._NEWEST_FIRST.replace("DESC", "ASC")
    _run(folder)


def _run(folder):
    sys.argv[1:] = [f"--folder={folder}", "kill_between_batches-sqlite-sync-local"]
    runpy.run_module("tests.acceptance.faults.rebuild", run_name="__main__")
