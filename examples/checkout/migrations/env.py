"""Runs the migrations on the database in SHOP_DATABASE_URL."""

import asyncio

import sqlalchemy as sa
from alembic import context
from sqlalchemy.ext.asyncio import create_async_engine

import examples.checkout.composition_root  # noqa: F401  # defines every service's tables
import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # for tests that call Alembic in process
from examples.checkout.database import metadata
from examples.checkout.settings import Settings


def migrate(connection: sa.Connection | None = None, url: str | None = None) -> None:
    context.configure(connection, url, target_metadata=metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()


async def connect_and_migrate(url: str) -> None:
    async with create_async_engine(url, poolclass=sa.NullPool).connect() as connection:
        await connection.run_sync(migrate)


database_url = Settings.from_environment().database_url
if context.is_offline_mode():
    migrate(url=database_url)
else:
    asyncio.run(connect_and_migrate(database_url))
