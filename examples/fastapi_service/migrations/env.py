"""Runs the migrations on the database in SHOP_DATABASE_URL."""

from logging.config import fileConfig

import sqlalchemy as sa
from alembic import context

from shop.composition_root import metadata
from shop.settings import load_settings


def migrate(connection: sa.Connection | None = None, url: str | None = None) -> None:
    # SQLite can alter a column only in batch mode.
    context.configure(connection, url, target_metadata=metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()


if context.config.config_file_name is not None:
    # The default would silence the library in a process that migrates and then serves.
    fileConfig(context.config.config_file_name, disable_existing_loggers=False)

database_url = load_settings().database_url
if context.is_offline_mode():
    migrate(url=database_url)
else:
    with sa.create_engine(database_url, poolclass=sa.NullPool).connect() as connection:
        migrate(connection)
