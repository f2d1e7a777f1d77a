"""Creates the library's event loops, and the threads that run them.

On Windows, async psycopg rejects the default loop, and the selector loop cannot run subprocesses.
So only a process with that driver gets selector loops. The choice is made for the whole process,
because the command line creates a loop before a lifespan gives it the application.
"""

import asyncio
import contextlib
import sys
import threading

import attrs

from pragmatic_ddd.application.background.process import reset_in_child

_STOP_TIMEOUT_SECONDS = 5.0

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


@attrs.define(eq=False)
class LoopThread:
    """An event loop in a daemon thread, started on first use in each process. Thread-safe.

    Attributes:
        name: The thread's name.
    """

    name: str
    _running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = attrs.field(init=False)
    _lock: threading.Lock = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._reset()
        reset_in_child(self._reset)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The running loop."""
        with self._lock:
            if self._running is None:
                loop = new_event_loop()
                thread = threading.Thread(target=_run, args=(loop,), name=self.name, daemon=True)
                thread.start()
                self._running = loop, thread
            return self._running[0]

    def stop(self) -> None:
        """Cancel the loop's tasks and close it. The next use starts a new one."""
        with self._lock:
            running, self._running = self._running, None
        if running is not None:
            loop, thread = running
            loop.call_soon_threadsafe(loop.stop)
            thread.join(_STOP_TIMEOUT_SECONDS)

    def _reset(self) -> None:
        self._running, self._lock = None, threading.Lock()


def _run(loop: asyncio.AbstractEventLoop) -> None:
    with asyncio.Runner(loop_factory=lambda: loop):  # cancels the remaining tasks on exit
        while True:
            # A task that calls sys.exit() ends run_forever(). Its caller gets the exception.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()
                return
