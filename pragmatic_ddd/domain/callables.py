"""Checks for user functions that the library calls synchronously.

Calling an ``async def`` or generator function runs none of its body and returns a truthy object,
so an unchecked handler would count as done and an unchecked condition as true.
"""

import functools
import inspect
import types
from typing import TypeVar

T = TypeVar("T")

_UNFINISHED = {
    types.CoroutineType: "a coroutine",
    types.AsyncGeneratorType: "an async generator",
    types.GeneratorType: "a generator",
}


def check_synchronous(name: str, function: object, *, allow_generator: bool = False) -> None:
    """Reject a function whose body does not run when it is called.

    Args:
        name: The role of the function, for the error message.
        function: A function, method, partial or callable object. Anything else passes.
        allow_generator: Whether the caller iterates over the result.

    Raises:
        TypeError: It is an ``async def`` or a generator function.
    """
    while isinstance(function, functools.partial):
        function = function.func
    if not callable(function):
        return
    for target in (function, type(function).__call__):
        if inspect.iscoroutinefunction(target) or inspect.isasyncgenfunction(target):
            raise _error(name, "got a coroutine function (async def)")
        if not allow_generator and inspect.isgeneratorfunction(target):
            raise _error(name, "got a generator function")


def synchronous_result(name: str, result: T) -> T:
    """Return the result of a call. This catches async functions behind a lambda or a decorator.

    Raises:
        TypeError: The result is a coroutine or a generator, so the work has not been done.
    """
    kind = _UNFINISHED.get(type(result))
    if kind is None:
        return result
    if isinstance(result, types.CoroutineType):
        result.close()  # avoids a second, less helpful "never awaited" warning
    raise _error(name, f"but it returned {kind}")


def _error(name: str, received: str) -> TypeError:
    return TypeError(
        f"{name} must be a synchronous function, {received}, whose body would never run: "
        f"use a plain def without yield"
    )
