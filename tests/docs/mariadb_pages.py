"""Gives a page a MariaDB database in place of each SQLite file that it opens.

The programs that a page starts in another interpreter stay on SQLite.
"""

import contextlib
import importlib
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import sqlalchemy as sa

# Importing them once saves that time in each fork.
MODULES = (
    "pymysql",
    "sqlalchemy.dialects.mysql",
    "pragmatic_ddd_sqlalchemy.backends.mysql.backend",
)


@contextlib.contextmanager
def page_databases(server_url: str) -> Iterator[str]:
    """Yield a URL whose database name is a unique prefix. Then drop the databases that have it."""
    prefix = f"page_{secrets.token_hex(6)}"
    try:
        yield sa.make_url(server_url).set(database=prefix).render_as_string(hide_password=False)
    finally:
        with sa.create_engine(server_url, poolclass=sa.NullPool).connect() as connection:
            for name in connection.scalars(sa.text(f"SHOW DATABASES LIKE '{prefix}%'")).all():
                connection.exec_driver_sql(f"DROP DATABASE {name}")


def replace_sqlite(prefix_url: str) -> None:
    """Redirect the engines that this process creates from now on; see ``page_databases``."""
    server = sa.make_url(prefix_url)
    admin = sa.create_engine(server.set(database=""), poolclass=sa.NullPool)
    databases: dict[Path, str] = {}

    def on_server(url: sa.URL) -> sa.URL:
        if url.get_backend_name() != "sqlite" or not url.database:
            return url
        file = Path(url.database).resolve()
        if file not in databases:
            databases[file] = f"{server.database}_{len(databases)}"
            with admin.connect() as connection:
                connection.exec_driver_sql(f"CREATE DATABASE {databases[file]}")
        driver = "mysql+aiomysql" if url.get_driver_name() == "aiosqlite" else server.drivername
        return server.set(drivername=driver, database=databases[file])

    def redirected(create: Callable[..., object]) -> Callable[..., object]:
        return lambda url, **options: create(on_server(sa.make_url(url)), **options)

    asyncio = importlib.import_module("sqlalchemy.ext.asyncio")
    replacements = {
        "sqlalchemy.create_engine": redirected(sa.create_engine),
        "sqlalchemy.ext.asyncio.create_async_engine": redirected(asyncio.create_async_engine),
        "pragmatic_ddd_sqlalchemy.create_sqlite_engine": (
            lambda path: sa.create_engine(f"sqlite:///{path}")
        ),
        "pragmatic_ddd_sqlalchemy.make_sqlite_safe": lambda engine: engine,
    }
    for target, replacement in replacements.items():
        mock.patch(target, replacement).start()
