"""Checks for user functions that the library calls synchronously.

Calling an ``async def`` or generator function runs none of its body and returns a truthy object,
so an unchecked handler would count as done and an unchecked condition as true.
"""

import functools
import inspect
import types
import warnings
from concurrent.futures import Future

from pragmatic_ddd.domain.annotations import signature_of

_UNFINISHED: dict[type, str] = {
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
    if is_async(function):
        raise _error(name, "got a coroutine function (async def)")
    if not allow_generator and any(map(inspect.isgeneratorfunction, _targets(function))):
        raise _error(name, "got a generator function")


def is_async(function: object) -> bool:
    """Return whether it was defined with ``async def``."""
    return any(
        inspect.iscoroutinefunction(target) or inspect.isasyncgenfunction(target)
        for target in _targets(function)
    )


def takes_arguments(function: object, count: int) -> bool:
    """Return whether it can be called with this many positional arguments."""
    if not callable(function):
        return False
    try:
        signature_of(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # a built-in without a signature
        pass
    return True


def warn_if_async(name: str, function: object) -> None:
    """Warn instead of raising, where the result goes back to a caller that could await it."""
    if is_async(function):
        warnings.warn(
            f"{name} should be a synchronous function, got a coroutine function (async def): "
            f"its result is passed on without being awaited; use a plain def",
            RuntimeWarning,
            stacklevel=3,
        )


def synchronous_result[T](name: str, result: T) -> T:
    """Return the result of a call. This catches async functions behind a lambda or a decorator.

    Raises:
        TypeError: The result is a coroutine or a generator, so the work has not been done.
    """
    kind = _UNFINISHED.get(type(result))
    # A function that returns a generator expression has run.
    if kind is None or getattr(result, "__name__", "") == "<genexpr>":
        return result
    if isinstance(result, types.CoroutineType):
        result.close()  # avoids a second, less helpful "never awaited" warning
    raise _error(name, f"but it returned {kind}")


def is_true(name: str, result: object) -> bool:
    """Return the result of a condition as a bool.

    Raises:
        TypeError: The result is not computed yet, and would always count as true.
    """
    if isinstance(result, bool):
        return result
    synchronous_result(name, result)
    if isinstance(result, Future | types.GeneratorType) or inspect.isawaitable(result):
        raise TypeError(
            f"{name} must return a bool, got a {type(result).__name__}, which is always true: "
            f"return its result"
        )
    return bool(result)


def _targets(function: object) -> tuple[object, ...]:
    while isinstance(function, functools.partial):
        function = function.func
    return (function, type(function).__call__) if callable(function) else ()


def _error(name: str, received: str) -> TypeError:
    return TypeError(
        f"{name} must be a synchronous function, {received}, which would never be awaited or "
        f"iterated: use a plain def without yield"
    )
