"""Finds an iterator or a file in a command's input, because a retry would miss what was read."""

import contextlib
import functools
import io
import itertools
import types
from collections.abc import AsyncIterator, Iterable, Iterator


def find_iterator(function: object, values: Iterable[object]) -> object | None:
    """Return the first of the values, or of the function's own objects, that reading uses up."""
    candidates = list(values)
    for held in _held_by(function):
        # No deeper, because a closure often holds a whole service.
        candidates += held if isinstance(held, list | tuple) else [held]
    return next(filter(_is_consumed_by_reading, candidates), None)


def _held_by(function: object) -> Iterator[object]:
    """Yield the arguments of a partial, and the variables of a closure."""
    while isinstance(function, functools.partial):
        yield from function.args
        yield from function.keywords.values()
        function = function.func
    if isinstance(function, types.FunctionType):
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable is not assigned yet
                yield cell.cell_contents


def _is_consumed_by_reading(value: object) -> bool:
    if hasattr(type(value), "__mapper__"):
        return False  # reading an attribute could load it
    try:
        if isinstance(value, io.IOBase):
            return value.closed or value.readable()
        if isinstance(value, Iterator | AsyncIterator):
            # An endless generator of ids has no last item that a retry could miss.
            return not isinstance(value, itertools.count | itertools.cycle)
        # The uploads of web frameworks only wrap a file.
        return all(callable(getattr(value, name, None)) for name in ("read", "seek"))
    except Exception:  # noqa: BLE001  # a proxy can raise any error, which must not end the command
        return False
