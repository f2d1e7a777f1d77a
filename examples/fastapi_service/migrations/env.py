"""Runs the migrations on the application's engine, so that its connection listeners apply."""

import asyncio
from logging.config import fileConfig

import sqlalchemy as sa
from alembic import context
from sqlalchemy.ext.asyncio import AsyncEngine

import shop.api  # noqa: F401  # autogenerate sees only the models that have been imported
from shop.composition_root import app, metadata


def migrate(connection: sa.Connection | None = None, url: sa.URL | None = None) -> None:
    # SQLite can alter a column only in batch mode.
    context.configure(connection, url, target_metadata=metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()


async def migrate_async(engine: AsyncEngine) -> None:
    async with engine.connect() as connection:
        await connection.run_sync(migrate)
    await engine.dispose()  # its connections belong to this event loop


if context.config.config_file_name is not None:
    # The default would silence the library in a process that migrates and then serves.
    fileConfig(context.config.config_file_name, disable_existing_loggers=False)

engine = context.config.attributes.get("engine", app.engine)  # a test passes its own
if context.is_offline_mode():
    migrate(url=engine.url)
elif isinstance(engine, AsyncEngine):
    asyncio.run(migrate_async(engine))
else:
    with engine.connect() as connection:
        migrate(connection)
    engine.dispose()
