"""The entry point of ``python -m pragmatic_ddd_relay``; see ``command_line``."""

import atexit
import logging
import os
import sys
import threading
from typing import NoReturn

from pragmatic_ddd_relay.command_line import main

_EXIT_HANDLERS_TIMEOUT_SECONDS = 15.0


def _exit_process(exit_code: int) -> NoReturn:
    """Run the exit handlers, flush all output and exit without interpreter teardown.

    A native client may hang or crash in its destructors when the interpreter unloads it.
    """
    # An exit handler may also hang, so run them in a thread with a timeout.
    handlers = threading.Thread(target=atexit._run_exitfuncs, daemon=True)  # noqa: SLF001
    handlers.start()
    handlers.join(_EXIT_HANDLERS_TIMEOUT_SECONDS)
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    _exit_process(main(sys.argv[1:]))
