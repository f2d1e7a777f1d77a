"""The Alembic revisions."""

from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config


def test_the_migrations_match_the_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_DATABASE_URL", f"sqlite:///{tmp_path}/migrated.db")
    config = Config()  # without alembic.ini, which would replace pytest's log handlers
    config.set_main_option("script_location", str(Path(__file__).parents[1] / "migrations"))

    command.upgrade(config, "head")

    command.check(config)  # fails if autogenerate would write another revision
    command.downgrade(config, "base")
