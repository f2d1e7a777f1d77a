"""Test engines, temporary databases and temporary outbox tables."""

import datetime as dt
import functools
import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    create_sqlite_engine,
    outbox_destination_table,
    outbox_table,
)
from tests.support import servers
from tests.support.shared_tables import create_in_shared_database, drop_own_tables

READ_COMMITTED = "READ COMMITTED"

_TIMES = ("due_at", "claimed_at", "created_at", "sent_at")
_SHIFTED = {
    "postgresql": "{column} - make_interval(secs => CAST(:seconds AS float))",
    "mysql": "{column} - INTERVAL :seconds SECOND",
    "mariadb": "{column} - INTERVAL :seconds SECOND",
    "sqlite": (
        "strftime('%Y-%m-%d %H:%M:%f', {column}, printf('%+.6f seconds', -:seconds)) || '000'"
    ),
}


EVERY_DATABASE = [
    "sqlite",
    pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
    pytest.param("mariadb", marks=pytest.mark.service("mariadb")),
]


@sa.event.listens_for(sa.Table, "before_create")
def _reject_a_shared_archive(table: sa.Table, connection: sa.Connection, **_: object) -> None:
    """Fail a test whose archive would stop the purges of concurrent tests in the same schema."""
    is_archive = "outbox_archive_ddl" in table.info.values()
    is_test = "PYTEST_CURRENT_TEST" in os.environ
    if table.schema or not (is_test and is_archive and isinstance(connection, sa.Connection)):
        return
    shared_urls = {"postgresql": servers.postgresql_url, "mysql": servers.mariadb_url}
    shared_url = shared_urls.get(connection.dialect.name.replace("mariadb", "mysql"))
    if shared_url and connection.engine.url.database == sa.make_url(shared_url()).database:
        pytest.fail(f"create the archive {table.name} in a database from own_database()")


@contextmanager
def own_database(name: str, folder: Path) -> Iterator[str]:
    """Create a uniquely named database and yield its URL."""
    if name == "sqlite":
        yield f"sqlite:///{folder}/own.db"
        return
    url = sa.make_url(servers.postgresql_url() if name == "postgresql" else servers.mariadb_url())
    own = f"own_{secrets.token_hex(6)}"
    admin = sa.create_engine(url, isolation_level="AUTOCOMMIT")
    with admin.connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {own}")
        yield url.set(database=own).render_as_string(hide_password=False)
        connection.exec_driver_sql(f"DROP DATABASE {own}")
    admin.dispose()


@contextmanager
def user_with(admin: sa.Engine, grant: str) -> Iterator[str]:
    """Create a PostgreSQL user with one grant, such as ``SELECT ON notes``, and yield its URL."""
    user = f"ops_{secrets.token_hex(4)}"
    schema = sa.inspect(admin).default_schema_name
    with admin.begin() as connection:
        connection.exec_driver_sql(
            f"CREATE USER {user} PASSWORD '{user}'; GRANT USAGE ON SCHEMA {schema} TO {user}; "
            f"GRANT {grant} TO {user}"
        )
    try:
        yield admin.url.set(username=user, password=user).render_as_string(hide_password=False)
    finally:
        with admin.begin() as connection:
            connection.exec_driver_sql(f"DROP OWNED BY {user}; DROP USER {user}")


def start_in_wal_mode(engine: sa.Engine) -> None:
    """Switch a new SQLite file to WAL mode. Once it has tables, the switch logs a warning."""
    if engine.dialect.name == "sqlite":
        with engine.connect() as connection:
            connection.exec_driver_sql("PRAGMA journal_mode = WAL")


def postgresql_engine(isolation_level: str | None = None) -> sa.Engine:
    return _engine(servers.postgresql_url(), isolation_level)


def mariadb_engine(
    isolation_level: str | None = READ_COMMITTED, *, dialect: str = "mysql"
) -> sa.Engine:
    if dialect == "mariadb" and is_mysql():
        dialect = "mysql"  # the mariadb dialect rejects MySQL servers
    url = sa.make_url(servers.mariadb_url())
    return _engine(url.set(drivername=f"{dialect}+pymysql"), isolation_level)


@functools.cache
def is_mysql() -> bool:
    """Return whether the MariaDB URL points to MySQL, as in ``make test-mysql``."""
    with sa.create_engine(servers.mariadb_url(), poolclass=sa.NullPool).connect() as connection:
        return "MariaDB" not in connection.exec_driver_sql("SELECT version()").scalar_one()


def has_snapshot_isolation(engine: sa.Engine) -> bool:
    """Return whether ``innodb_snapshot_isolation`` is on, as it is by default on MariaDB 11.8."""
    if engine.name not in {"mysql", "mariadb"}:
        return False
    with engine.connect() as connection:
        found = connection.exec_driver_sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")
        return [value for _, value in found] == ["ON"]


def sqlite_engine(folder: Path) -> sa.Engine:
    return create_sqlite_engine(folder / "outbox.db")


def _engine(url: str | sa.URL, isolation_level: str | None) -> sa.Engine:
    options = {} if isolation_level is None else {"isolation_level": isolation_level}
    return sa.create_engine(url, pool_size=10, **options)


def age_rows(
    connection: sa.Connection, table: sa.Table, columns: Iterable[str], duration: dt.timedelta
) -> None:
    """Move timestamps into the past, which has the effect of advancing the database's clock."""
    shifted = _SHIFTED[connection.dialect.name]
    changes = ", ".join(f"{column} = {shifted.replace('{column}', column)}" for column in columns)
    name = connection.dialect.identifier_preparer.format_table(table)
    update = sa.text(f"UPDATE {name} SET {changes}")
    connection.execute(update, {"seconds": duration.total_seconds()})


@attrs.frozen
class OutboxDatabase:
    """A database with an outbox table that no other test run has."""

    engine: sa.Engine
    table: sa.Table

    def store(self) -> SqlAlchemyOutboxStore:
        return SqlAlchemyOutboxStore(self.engine, self.table)

    def pass_time(self, duration: dt.timedelta) -> None:
        with self.engine.begin() as connection:
            age_rows(connection, self.table, _TIMES, duration)

    def clear(self) -> None:
        with self.engine.begin() as connection:
            connection.execute(sa.delete(self.table))
            destinations = outbox_destination_table(self.table.metadata, self.table.schema)
            connection.execute(sa.delete(destinations).filter_by(outbox=self.table.name))

    @property
    def quoted_table(self) -> str:
        return self.engine.dialect.identifier_preparer.format_table(self.table)


@contextmanager
def outbox_database(engine: sa.Engine) -> Iterator[OutboxDatabase]:
    """Create a uniquely named outbox table, and drop it on exit."""
    metadata = sa.MetaData()
    table = outbox_table(metadata, f"outbox_{secrets.token_hex(6)}")
    create_in_shared_database(metadata, engine)
    try:
        yield OutboxDatabase(engine, table)
    finally:
        drop_own_tables(metadata, engine)
        engine.dispose()
