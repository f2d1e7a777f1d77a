"""``python -m pragmatic_ddd_cli`` is the same as ``pragmatic-ddd``."""

import sys

from pragmatic_ddd_cli import main

if __name__ == "__main__":
    sys.exit(main())
