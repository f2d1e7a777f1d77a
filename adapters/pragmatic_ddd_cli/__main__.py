"""``python -m pragmatic_ddd_cli`` is the same as ``pragmatic-ddd``."""

import sys

from pragmatic_ddd_cli.entry_point import run_script

if __name__ == "__main__":
    sys.exit(run_script())
