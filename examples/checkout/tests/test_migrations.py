"""The Alembic revisions."""

from alembic import command
from alembic.config import Config


def test_migrations_match_the_tables_and_can_be_rolled_back(migrations: Config) -> None:
    command.check(migrations)  # fails if autogenerate would write another revision

    command.downgrade(migrations, "base")
    command.upgrade(migrations, "head")
