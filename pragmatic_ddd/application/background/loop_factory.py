"""Creates the library's event loops.

On Windows, async psycopg rejects the default loop, and the selector loop cannot run subprocesses.
So only a process with that driver gets selector loops. The choice is made for the whole process,
because the command line creates a loop before a lifespan gives it the application.
"""

import asyncio
import sys
import threading

_needs_selector = threading.Event()


def require_selector_loops() -> None:
    """Note that this process uses a driver that rejects the default loop of Windows."""
    _needs_selector.set()


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a default loop, unless a driver would reject it."""
    loop = asyncio.new_event_loop()
    if sys.platform == "win32":  # type checkers skip only a plain platform check
        if _needs_selector.is_set() and isinstance(loop, asyncio.ProactorEventLoop):
            loop.close()
            return asyncio.SelectorEventLoop()
    return loop
