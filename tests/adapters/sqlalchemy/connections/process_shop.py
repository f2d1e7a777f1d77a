"""The application that child processes run: a real database, and a file as the broker.

It is configured by the environment variables URL, TABLE and BROKER. Each line of the broker's file
is a confirmed message.
"""

import datetime as dt
import os
import time
from pathlib import Path

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EagerPoolConfig,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd.ports import OutboxMessage, Receipt
from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.tables import outbox_table


@attrs.define
class FileBroker:
    """Confirms a message by appending a line to a file. Can be slow or hang."""

    path: Path
    longest_call: dt.timedelta = dt.timedelta(seconds=10)  # also limits the wait in shutdown()
    side_by_side: int = 1
    pause_seconds: float = 0.0
    begun: int = 0

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        self.begun += 1
        time.sleep(self.pause_seconds)
        with self.path.open("ab", buffering=0) as file:
            file.write(f"{message.message_id}\n".encode())
        return Receipt(str(self.path))


def engine_at(url: str) -> sa.Engine:
    parsed = sa.make_url(url)
    if parsed.drivername == "sqlite":
        return create_sqlite_engine(str(parsed.database))
    return sa.create_engine(parsed)


class ProcessShop:
    """An engine, store, eager publisher and relay, wired as in a composition root."""

    def __init__(
        self, *, pause_seconds: float = 0.0, shutdown_seconds: float = 2.0, workers: int = 2
    ) -> None:
        self.engine = engine_at(os.environ["URL"])
        table = outbox_table(sa.MetaData(), os.environ["TABLE"])
        self.store = SqlAlchemyOutboxStore(self.engine, table)
        self.broker = FileBroker(Path(os.environ["BROKER"]), pause_seconds=pause_seconds)
        self.eager = EagerOutboxPublisher(
            store=self.store,
            publisher=self.broker,
            pool=EagerPoolConfig(
                workers=workers, shutdown_timeout=dt.timedelta(seconds=shutdown_seconds)
            ),
        )
        self.relay = OutboxRelay(
            store=self.store,
            publisher=self.broker,
            config=OutboxRelayConfig(poll_interval=dt.timedelta(seconds=1)),
        )

    def connection_ids(self) -> set[int]:
        """Return the server-side ids of the pool's connections. SQLite has none."""
        ask = {"postgresql": "SELECT pg_backend_pid()", "mysql": "SELECT connection_id()"}
        statement = ask.get(self.engine.dialect.name)
        if statement is None:
            return set()
        connections = [self.engine.connect() for _ in range(3)]
        ids = {
            int(connection.exec_driver_sql(statement).scalar_one()) for connection in connections
        }
        for connection in connections:
            connection.close()
        return ids
