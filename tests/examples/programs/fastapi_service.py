"""Alembic's commands for a copy of the FastAPI project, in one process to save its startups."""

from alembic import command
from alembic.config import Config


def autogenerate_and_upgrade() -> None:
    config = Config("alembic.ini")
    command.upgrade(config, "head")
    command.revision(config, "Add wishlists", autogenerate=True)
    command.upgrade(config, "head")
    command.check(config)
    command.downgrade(config, "base")
    command.upgrade(config, "head")
