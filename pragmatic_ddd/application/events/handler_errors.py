"""Turns whatever a handler raises into an ordinary failure, unless a signal has caused it."""

import signal
import traceback

from pragmatic_ddd.application.threads import in_main_thread


def as_failure(error: BaseException) -> Exception:
    """Return the error, wrapped in a ``RuntimeError`` if it would stop a thread or a loop."""
    if isinstance(error, Exception):
        return error
    failure = RuntimeError(f"the subscriber raised {error!r}")
    failure.__cause__ = error
    return failure


def is_from_signal(error: BaseException) -> bool:
    """Return whether the error is a real Ctrl-C, or an exit that a signal handler has raised.

    Python's own handler leaves no frame. While it is installed, every ``KeyboardInterrupt`` in the
    main thread therefore counts as a Ctrl-C.
    """
    if isinstance(error, Exception) or not in_main_thread():
        return False
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in handlers:
        return True
    codes = {getattr(getattr(one, "func", one), "__code__", None) for one in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))
