"""Measures work in function calls, which do not depend on the machine's load."""

import gc
import sys
from collections.abc import Callable


def count_calls(function: Callable[..., object], *arguments: object) -> int:
    """Count this thread's calls. Since Python 3.12, cProfile would include other threads."""
    count = 0

    def note(_frame: object, event: str, _argument: object) -> None:
        nonlocal count
        count += event in {"call", "c_call"}

    profiler = sys.getprofile()
    gc.disable()  # a collection would run the finalizers of earlier tests
    sys.setprofile(note)
    try:
        function(*arguments)
    finally:
        sys.setprofile(profiler)
        gc.enable()
    return count
