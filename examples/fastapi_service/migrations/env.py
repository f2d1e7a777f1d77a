"""Runs the migrations on the database in SHOP_DATABASE_URL, with a sync or an async driver."""

import asyncio
from logging.config import fileConfig

import sqlalchemy as sa
from alembic import context
from sqlalchemy.ext.asyncio import create_async_engine

import shop.api  # noqa: F401  # autogenerate sees only the models that have been imported
from shop.composition_root import metadata
from shop.settings import load_settings


def migrate(connection: sa.Connection | None = None, url: sa.URL | None = None) -> None:
    # SQLite can alter a column only in batch mode.
    context.configure(connection, url, target_metadata=metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()


async def migrate_async(url: sa.URL) -> None:
    async with create_async_engine(url, poolclass=sa.NullPool).connect() as connection:
        await connection.run_sync(migrate)


if context.config.config_file_name is not None:
    # The default would silence the library in a process that migrates and then serves.
    fileConfig(context.config.config_file_name, disable_existing_loggers=False)

database_url = sa.make_url(load_settings().database_url)
if context.is_offline_mode():
    migrate(url=database_url)
elif database_url.get_dialect().is_async:
    asyncio.run(migrate_async(database_url))
else:
    with sa.create_engine(database_url, poolclass=sa.NullPool).connect() as connection:
        migrate(connection)
