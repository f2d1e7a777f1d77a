"""Finds out where a running handler is."""

import inspect
import sys
import threading
import traceback
from types import FrameType, TracebackType


class CallStack:
    """Follows a call from thread to thread, and into its coroutine.

    Attributes:
        package: The top-level package of the user's function, once that has been called.
    """

    def __init__(self) -> None:
        self._thread_id = 0
        self._coroutine: object = None
        self.package = ""

    def follow_thread(self, handler: object = None) -> None:
        """Note that the call continues in this thread, possibly with the user's function."""
        self._thread_id = threading.get_ident()
        self.package = _package_of(getattr(handler, "__module__", ""))

    def follow_result(self, result: object) -> None:
        """Note the function's result, which is still to be awaited if it is a coroutine."""
        if inspect.iscoroutine(result):
            self._coroutine = result

    def capture(self) -> tuple[str, TracebackType | None]:
        """Return a phrase with the innermost line in the handler's package, and a traceback."""
        frames = self._awaiting_frames() or self._thread_frames()
        location = ""
        entry = None
        for frame in frames:
            entry = TracebackType(entry, frame, frame.f_lasti, frame.f_lineno or 0)
            if not location and _package_of(frame.f_globals.get("__name__")) == self.package:
                code = frame.f_code
                location = f", and was in {code.co_name} ({code.co_filename}:{frame.f_lineno})"
        return location, entry

    def _awaiting_frames(self) -> list[FrameType]:
        """Return the frames from the inside out. A task's own stack has only the outermost."""
        frames: list[FrameType] = []
        awaited = self._coroutine
        while inspect.iscoroutine(awaited) and (frame := awaited.cr_frame):
            frames.insert(0, frame)
            awaited = awaited.cr_await
        return frames

    def _thread_frames(self) -> list[FrameType]:
        innermost = sys._current_frames().get(self._thread_id)  # noqa: SLF001  # documented
        return [frame for frame, _ in traceback.walk_stack(innermost)] if innermost else []


def _package_of(module_name: object) -> str:
    return str(module_name).partition(".")[0]
