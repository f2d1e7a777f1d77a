"""A clear error for ``await`` on a function that is not a coroutine.

Always returning an object whose ``__await__`` raises would break callers that pass the result on,
such as a handler that is a lambda. So only a call that precedes an ``await`` instruction gets one.
The bytecode is only a hint, because native callers have no frame: it must never fail the call.
"""

import dis
import functools
import inspect
from collections.abc import Callable
from types import FrameType
from typing import NoReturn, TypeVar, cast

import attrs

FunctionT = TypeVar("FunctionT", bound=Callable[..., object])

_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_INSTRUCTION_BYTES = 2


def not_awaitable(function: FunctionT) -> FunctionT:
    """Make the ``TypeError`` from awaiting the function's result name the mistake."""

    @functools.wraps(function)
    def call(*args: object, **options: object) -> object:
        result = function(*args, **options)
        is_awaited = _caller_awaits(inspect.currentframe())
        return _NotAwaitable(function.__name__) if is_awaited else result

    return cast("FunctionT", call)  # code that passes a type check gets the result


@attrs.frozen
class _NotAwaitable:
    function_name: str

    def __await__(self) -> NoReturn:
        raise TypeError(
            f"{self.function_name}() is not a coroutine, because it sends no statement: remove "
            "`await`, and await the session's commit() afterwards"
        )


def _caller_awaits(frame: FrameType | None) -> bool:
    caller = None if frame is None else frame.f_back
    if caller is None or not caller.f_code.co_flags & _ASYNC_FLAGS:
        return False
    opcodes = caller.f_code.co_code[caller.f_lasti + _INSTRUCTION_BYTES :: _INSTRUCTION_BYTES]
    names = (dis.opname[opcode] for opcode in opcodes)
    return next((name for name in names if name != "CACHE"), None) == "GET_AWAITABLE"
