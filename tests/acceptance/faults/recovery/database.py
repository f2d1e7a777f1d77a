"""A database that only one run uses, and the faults that it can have."""

import functools
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import attrs
import sqlalchemy as sa

from tests.acceptance.faults.recovery.service import CALL_SECONDS, STALL_SECONDS
from tests.services.disposable import disposable
from tests.services.service import Service
from tests.support.waiting import wait_for

# Longer than a call, so that each running call needs a connection while there is none.
_OUTAGE_SECONDS = CALL_SECONDS + 1
# A stalled call may start only after a poll interval or another call's timeout.
_LOCK_SECONDS = STALL_SECONDS + 8
_PATIENCE_SECONDS = 60


class _Server(NamedTuple):
    """The run's own driver, and the statements that turn away every other client."""

    scheme: str
    refuse: str
    disconnect_others: str
    admit: str


_SERVERS = {
    "postgresql": _Server(
        scheme="postgresql+psycopg",
        refuse="ALTER USER postgres NOLOGIN",
        disconnect_others=(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        ),
        admit="ALTER USER postgres LOGIN",
    ),
    "mariadb": _Server(
        scheme="mysql+pymysql",
        refuse="ALTER USER test ACCOUNT LOCK",
        disconnect_others="""
            BEGIN NOT ATOMIC
                DECLARE CONTINUE HANDLER FOR 1094 BEGIN END; -- it has disconnected meanwhile
                FOR other IN (
                    SELECT id FROM information_schema.processlist
                    WHERE user = 'test' AND id <> CONNECTION_ID()
                ) DO EXECUTE IMMEDIATE CONCAT('KILL ', other.id);
                END FOR;
            END
        """,
        admit="ALTER USER test ACCOUNT UNLOCK",
    ),
}


@attrs.frozen
class Database:
    """Each fault returns when it is over.

    Attributes:
        engine: The run's own engine.
        service: The server, or ``None`` for SQLite.
    """

    engine: sa.Engine
    service: Service | None = None

    def faults(self) -> dict[str, Callable[[], None]]:
        if self.service is None:
            return {"lock": self._hold_lock}
        return {
            "restart": functools.partial(self._restart, self.service.stop),
            "refusal": self._refuse_connections,
            "lock": self._hold_lock,
            "crash": functools.partial(self._restart, self.service.kill),
        }

    def _restart(self, end: Callable[[], None]) -> None:
        end()
        time.sleep(_OUTAGE_SECONDS)
        self.service.start()

    def _refuse_connections(self) -> None:
        server = _SERVERS[self.service.name]
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql(server.refuse)
            connection.exec_driver_sql(server.disconnect_others)
            time.sleep(_OUTAGE_SECONDS)
            connection.exec_driver_sql(server.admit)

    def _hold_lock(self) -> None:
        """Lock every table, as a migration does on PostgreSQL and a backup does on MariaDB."""
        tables = sa.inspect(self.engine).get_table_names()
        statement = {
            "postgresql": f"LOCK TABLE {', '.join(tables)}",
            "mysql": f"LOCK TABLES {', '.join(f'{table} READ' for table in tables)}",
            "sqlite": "BEGIN IMMEDIATE",
        }[self.engine.name]
        with self.engine.connect() as connection:  # it has no pool, so closing it unlocks

            def try_lock() -> bool:
                try:
                    connection.exec_driver_sql(statement)
                except sa.exc.OperationalError as error:  # the victim of a deadlock
                    print(f"locking again after: {error.orig}")
                    connection.rollback()
                    return False
                return True

            wait_for(try_lock, _PATIENCE_SECONDS, "the table locks")
            time.sleep(_LOCK_SECONDS)


@contextmanager
def private_database(name: str, folder: Path) -> Iterator[Database]:
    """Start a disposable server, or name a SQLite file. Only the server's log is kept."""
    if name == "sqlite":
        url = f"sqlite:///{folder}/shop.db?timeout={_PATIENCE_SECONDS}"
        yield Database(sa.create_engine(url, poolclass=sa.NullPool))
        return
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder / name / "data", ignore_errors=True)
        service = stack.enter_context(disposable(name, folder / name))
        url = sa.make_url(service.url).set(drivername=_SERVERS[name].scheme)
        yield Database(sa.create_engine(url, poolclass=sa.NullPool), service)
