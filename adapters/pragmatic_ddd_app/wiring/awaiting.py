"""A clear error for ``await`` on a function that returns ``None``.

Returning an object whose ``__await__`` raises would be simpler, but would break callers that pass
the result on, such as a handler that is a lambda.
"""

import dis
import inspect

_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_INSTRUCTION_BYTES = 2


def reject_await(function_name: str) -> None:
    """Raise ``TypeError`` if the result of the calling function is about to be awaited.

    If a version of Python compiles ``await`` differently, its own ``TypeError`` follows instead.
    """
    frame = inspect.currentframe()
    for _ in range(2):  # past this function and the calling one
        frame = None if frame is None else frame.f_back
    if frame is None or not frame.f_code.co_flags & _ASYNC_FLAGS:
        return
    opcodes = frame.f_code.co_code[frame.f_lasti + _INSTRUCTION_BYTES :: _INSTRUCTION_BYTES]
    names = (dis.opname[opcode] for opcode in opcodes)
    if next((name for name in names if name != "CACHE"), None) == "GET_AWAITABLE":
        raise TypeError(
            f"{function_name}() is not a coroutine, because it sends no statement: remove `await`, "
            "and await the session's commit() afterwards"
        )
