"""The engines for each test database."""

import contextlib

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+asyncpg",
    "mariadb": "mysql+aiomysql",
}


def async_engine(database_name, url):
    return create_async_engine(sa.make_url(url).set(drivername=_DRIVERS[database_name]))


@contextlib.contextmanager
def prepared(engine):
    sync_engine = getattr(engine, "sync_engine", engine)
    if engine.name == "sqlite":
        sa.event.listen(sync_engine, "connect", _configure_sqlite)
    try:
        yield engine
    finally:
        sync_engine.dispose()


def _configure_sqlite(connection, _):
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute("PRAGMA foreign_keys = ON")
        cursor.execute("PRAGMA synchronous = OFF")
