"""Whether a session is being closed because of an error, which explains its missing commit.

``sys.exception()`` is not enough. An ``AsyncSession`` closes in another task and greenlet, and
Flask closes its sessions after it has turned the exception into a response.
"""

import functools
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from http import HTTPStatus
from types import ModuleType
from typing import Any

from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method

_REQUEST_FAILED = "_pragmatic_ddd_request_failed"  # an attribute of ``flask.g``

_is_caller_failing = ContextVar("pragmatic_ddd.is_caller_failing", default=False)


def is_failing() -> bool:
    """Return whether the code that closes a session is handling an error."""
    if sys.exception() is not None or _is_caller_failing.get():
        return True
    flask = sys.modules.get("flask")
    return bool(flask and flask.has_app_context() and flask.g.get(_REQUEST_FAILED))


def watch_async_sessions() -> None:
    """Observe how async sessions are closed, if the application has imported them. Idempotent."""
    if asyncio_extension := sys.modules.get("sqlalchemy.ext.asyncio"):
        _watch_async_sessions(asyncio_extension)


def watch_flask() -> None:
    """Observe Flask's responses, if the application has imported it. Idempotent."""
    flask = sys.modules.get("flask")
    if flask is not None and hasattr(flask, "request_finished"):  # a thread may be importing it
        _watch_flask(flask)


@functools.cache
def _watch_async_sessions(asyncio_extension: ModuleType) -> None:
    session_class = asyncio_extension.AsyncSession
    for name in ("__aexit__", "close", "reset"):
        wrap_method(session_class, name, _pass_failure)


async def _pass_failure(
    close: Callable[..., Awaitable[None]], /, *args: object, **options: object
) -> None:
    if sys.exception() is None:
        return await close(*args, **options)
    was_failing = _is_caller_failing.get()
    _is_caller_failing.set(True)
    try:
        return await close(*args, **options)
    finally:
        # A token would be invalid if the garbage collector closes this coroutine.
        _is_caller_failing.set(was_failing)


@functools.cache
def _watch_flask(flask: ModuleType) -> None:
    def note_response(_app: object, response: Any, **_: object) -> None:  # noqa: ANN401  # Flask is optional
        setattr(flask.g, _REQUEST_FAILED, response.status_code >= HTTPStatus.BAD_REQUEST)

    if "blinker" in sys.modules:  # before Flask 2.3, signals were optional
        flask.request_finished.connect(note_response, weak=False)
