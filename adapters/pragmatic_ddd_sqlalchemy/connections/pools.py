"""Connections that do not wait for the application's pool."""

import contextlib
import copy
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.engine import root_engine


def with_new_pool(engine: sa.Engine) -> sa.Engine:
    """Return a copy with the same connect arguments, listeners and options, and an empty pool."""
    root = root_engine(engine)
    own = copy.copy(root)
    own.pool = root.pool.recreate()
    return own if engine is root else own.execution_options(**engine.get_execution_options())


def replace_connections(engine: sa.Engine) -> None:
    """Do what SQLAlchemy does after a disconnect. ``dispose`` would wait for a silent server."""
    engine.pool._invalidate(None)  # type: ignore[arg-type]  # noqa: SLF001  # no public name


def capacity_of(engine: sa.Engine) -> int | None:
    """Return how many connections an engine's pool can open, or ``None`` if it has no limit."""
    pool = engine.pool
    if not isinstance(pool, sa.QueuePool):
        return None
    overflow: int = getattr(pool, "_max_overflow", 0)  # SQLAlchemy has no public name for it
    return None if overflow < 0 else pool.size() + overflow


@contextlib.contextmanager
def second_connection(engine: sa.Engine) -> Iterator[sa.Connection]:
    """Connect for a caller that already holds a connection, outside the pool if that is full.

    Otherwise, callers that together hold the whole pool would wait for each other.
    """
    pool = engine.pool
    with contextlib.ExitStack() as cleanup:
        if isinstance(pool, sa.QueuePool) and pool.checkedout() >= pool.size():
            engine = with_new_pool(engine)
            cleanup.callback(engine.pool.dispose)
        yield cleanup.enter_context(engine.connect())
