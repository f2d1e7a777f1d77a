"""The async engine for each test database."""

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+asyncpg",
    "mariadb": "mysql+aiomysql",
}


def async_engine(database_name, url):
    return create_async_engine(sa.make_url(url).set(drivername=_DRIVERS[database_name]))
