"""What a handler raises: whether it is an ordinary failure, and how to free its memory."""

import signal
import traceback

from pragmatic_ddd._redaction import linked_errors
from pragmatic_ddd.application.background.threads import in_main_thread


def as_failure(error: BaseException) -> Exception:
    """Return the error, wrapped in a ``RuntimeError`` if it would stop a thread or a loop."""
    if isinstance(error, Exception):
        return error
    failure = RuntimeError(f"the subscriber raised {error!r}")
    failure.__cause__ = error
    return failure


def release_frames(error: BaseException) -> None:
    """Drop the tracebacks of an error that has been reported, and so the handler's variables.

    Any frame that stores the error forms a cycle with it, which only the garbage collector would
    free. ``traceback.clear_frames`` is not safe, because it closes suspended coroutines.
    """
    for linked in linked_errors(error):
        linked.__traceback__ = None


def is_from_signal(error: BaseException) -> bool:
    """Return whether the error is a real Ctrl-C, or an exit that a signal handler has raised.

    Python's own handler leaves no frame. While it is installed, every ``KeyboardInterrupt`` in the
    main thread therefore counts as a Ctrl-C.
    """
    if isinstance(error, Exception) or not in_main_thread():
        return False
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in _signal_handlers():
        return True
    return has_passed_signal_handler(error)


def has_passed_signal_handler(error: BaseException) -> bool:
    """Return whether the error's traceback has a frame of an installed signal handler."""
    functions = [getattr(handler, "func", handler) for handler in _signal_handlers()]
    codes = {getattr(function, "__code__", None) for function in functions}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def _signal_handlers() -> list[object]:
    return [signal.getsignal(number) for number in signal.valid_signals()]
