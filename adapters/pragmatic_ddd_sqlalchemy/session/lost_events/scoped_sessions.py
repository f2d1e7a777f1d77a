"""Makes a scoped session forget a session whose ``close`` has raised an error for lost events.

SQLAlchemy would keep it in the registry, and give it to a later request with its old ``info``.
"""

import functools
import sys
from collections.abc import Awaitable, Callable
from types import ModuleType
from typing import Any

from sqlalchemy.orm import scoped_session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method


def watch_scoped_sessions() -> None:
    """Wrap ``remove``, also for async sessions if the application has imported them. Idempotent."""
    _watch_sync()
    if asyncio_extension := sys.modules.get("sqlalchemy.ext.asyncio"):
        _watch_async(asyncio_extension)


@functools.cache
def _watch_sync() -> None:
    wrap_method(scoped_session, "remove", _remove)


@functools.cache
def _watch_async(asyncio_extension: ModuleType) -> None:
    wrap_method(asyncio_extension.async_scoped_session, "remove", _remove_async)


def _remove(remove: Callable[[object], None], scoped: scoped_session[Any]) -> None:
    try:
        remove(scoped)
    except UnitOfWorkError:
        scoped.registry.clear()
        raise


async def _remove_async(remove: Callable[[object], Awaitable[None]], scoped: Any) -> None:  # noqa: ANN401  # importing its class requires greenlet
    try:
        await remove(scoped)
    except UnitOfWorkError:
        scoped.registry.clear()
        raise
