"""The Alembic revisions."""

from pathlib import Path

import sqlalchemy as sa
from alembic import command
from alembic.config import Config


def test_the_migrations_match_the_tables(tmp_path: Path) -> None:
    config = Config()  # without alembic.ini, which would replace pytest's log handlers
    config.set_main_option("script_location", str(Path(__file__).parents[1] / "migrations"))
    config.attributes["engine"] = sa.create_engine(f"sqlite:///{tmp_path}/migrated.db")

    command.upgrade(config, "head")

    command.check(config)  # fails if autogenerate would write another revision
    command.downgrade(config, "base")
