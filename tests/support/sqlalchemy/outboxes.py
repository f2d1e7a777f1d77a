"""Fixtures for a separate outbox table on each database. Test modules import them by name."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support import servers
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.sqlalchemy.databases import EVERY_DATABASE


def engine_of(name: str, folder: Path) -> sa.Engine:
    if name == "sqlite":
        return sqlite_engine(folder)
    return postgresql_engine() if name == "postgresql" else mariadb_engine()


@pytest.fixture(params=EVERY_DATABASE)
def outbox(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OutboxDatabase]:
    with outbox_database(engine_of(request.param, tmp_path)) as database:
        yield database


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def lasting_outbox(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[OutboxDatabase]:
    """An outbox shared by all tests of a module and all Hypothesis examples."""
    folder = tmp_path_factory.mktemp("outbox")
    with outbox_database(engine_of(request.param, folder)) as database:
        yield database


def lax_mariadb_engine() -> sa.Engine:
    """Return an engine without strict mode, which silently truncates and rounds values."""
    engine = mariadb_engine()
    set_on_connect(engine, "SET SESSION sql_mode = ''")
    return engine


def mariadb_engine_speaking(character_set: str) -> sa.Engine:
    url = sa.make_url(servers.mariadb_url()).update_query_dict({"charset": character_set})
    return sa.create_engine(url, isolation_level="READ COMMITTED")


def set_on_connect(engine: sa.Engine, statement: str) -> None:
    """Execute a statement on every new connection of an engine."""

    def begin(connection: object, _: object) -> None:
        assert hasattr(connection, "cursor")
        connection.cursor().execute(statement)

    sa.event.listen(engine, "connect", begin)


def stored_bytes(database: OutboxDatabase, message_id: str) -> bytes:
    """Return the raw payload from the table, bypassing the store."""
    as_hex = {
        "sqlite": "hex(payload)",
        "postgresql": "encode(convert_to(payload, 'UTF8'), 'hex')",
    }.get(database.engine.dialect.name, "HEX(payload)")
    statement = sa.text(
        f"SELECT {as_hex} FROM {database.quoted_table} WHERE message_id = :message_id"
    )
    with database.engine.connect() as connection:
        found = connection.execute(statement, {"message_id": message_id}).scalar_one()
    return bytes.fromhex(found)
