"""A test application with an outbox on a real database, and a recording eager path."""

import atexit
import contextlib
import datetime as dt
import functools
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.ports import Reservation, StoredMessage
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.outbox import SqlAlchemyOutbox
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.support import servers
from tests.support.shared_tables import create_in_shared_database, drop_own_tables
from tests.support.sqlalchemy.models import Order, metadata, order_table, outbox_message


@attrs.define
class RecordingEagerPath:
    """Records its calls."""

    reserved: list[Reservation] = attrs.field(factory=list)
    cancelled: list[Reservation] = attrs.field(factory=list)
    announced: list[tuple[list[StoredMessage], Reservation | None]] = attrs.field(factory=list)
    is_full: bool = False

    def reserve(self, count: int) -> Reservation | None:
        if self.is_full:
            return None
        reservation = Reservation(claim_token=secrets.token_hex(8), grace=dt.timedelta(seconds=30))
        self.reserved.append(reservation)
        return reservation

    def announce(self, stored: Sequence[StoredMessage], reservation: Reservation | None) -> None:
        self.announced.append((list(stored), reservation))

    def cancel(self, reservation: Reservation) -> None:
        self.cancelled.append(reservation)

    def forget(self) -> None:
        self.reserved.clear()
        self.announced.clear()

    @property
    def announced_types(self) -> list[str]:
        return [row.message.event_type for stored, _ in self.announced for row in stored]


@attrs.define
class Shop:
    """An engine and its sessions, with queries for the committed state."""

    engine: sa.Engine
    eager: RecordingEagerPath = attrs.field(factory=RecordingEagerPath)
    outbox: SqlAlchemyOutbox = attrs.field(init=False)
    sessions: sessionmaker[Session] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.outbox = self.new_outbox()
        self.sessions = sessionmaker(self.engine)
        self.outbox.attach(self.sessions)

    def new_outbox(self) -> SqlAlchemyOutbox:
        serializer = OrjsonEventSerializer(EventTypeRegistry())
        return SqlAlchemyOutbox(
            store=SqlAlchemyOutboxStore(self.engine, outbox_message),
            encoding=EventEncoding(serializer=serializer),
            eager=self.eager,
        )

    def place(self, *order_ids: str) -> None:
        """Commit new orders, and clear the eager path's record of them."""
        with self.sessions.begin() as session:
            session.add_all(Order.place(order_id) for order_id in order_ids)
        self.eager.forget()

    def attached(self, sessions: sessionmaker[Session]) -> sessionmaker[Session]:
        """Attach an outbox to other sessions."""
        self.new_outbox().attach(sessions)
        return sessions

    def places(self) -> list[tuple[str, str, int | None, int]]:
        """Return type, aggregate, version and index of each row, in the order of ids."""
        row = outbox_message.c
        columns = row.event_type, row.aggregate_id, row.aggregate_version, row.event_index
        with self.engine.connect() as connection:
            found = connection.execute(sa.select(*columns).order_by(row.id))
            return [(name.removeprefix("test."), *rest) for name, *rest in found]

    def rows(self) -> list[str]:
        """Return the event types in the outbox, in the order of ids."""
        return [name for name, *_ in self.places()]

    def owners(self) -> list[bool]:
        """Return for each row whether it was claimed on insert."""
        with self.engine.connect() as connection:
            column = outbox_message.c.claim_token
            found = connection.scalars(sa.select(column).order_by(outbox_message.c.id))
            return [token is not None for token in found]

    def orders(self) -> dict[str, tuple[bool, int]]:
        """Return which orders are paid, and their versions."""
        with self.engine.connect() as connection:
            order = order_table.c
            found = connection.execute(sa.select(order.id, order.paid, order.version))
            return {id_: (paid, version) for id_, paid, version in found}


@contextlib.contextmanager
def sqlite_shop(folder: Path) -> Iterator[Shop]:
    for old in folder.glob("shop.db*"):
        old.unlink()
    (folder / "shop.db").write_bytes(_empty_sqlite_file())
    engine = create_sqlite_engine(folder / "shop.db")
    try:
        engine.connect().close()  # switches to WAL, which needs exclusive access
        yield Shop(engine)
    finally:
        engine.dispose()


@contextlib.contextmanager
def shop_on(service: str) -> Iterator[Shop]:
    urls = {"postgresql": servers.postgresql_url, "mariadb": servers.mariadb_url}
    with empty_tables(sa.create_engine(urls[service]())) as engine:
        yield Shop(engine)


@contextlib.contextmanager
def shop_at(url: str, *, isolation_level: str) -> Iterator[Shop]:
    with empty_tables(sa.create_engine(url, isolation_level=isolation_level)) as engine:
        yield Shop(engine)


@contextlib.contextmanager
def empty_tables(engine: sa.Engine) -> Iterator[sa.Engine]:
    """Provide the shop's tables without rows, and dispose of the engine afterwards.

    DDL is slow, so the tests of a process share the tables. A test that alters them must drop them.
    """
    if engine.name != "sqlite":
        _drop_at_exit(engine.url)
    try:
        create_in_shared_database(metadata, engine)
        with engine.begin() as connection:
            for table in reversed(metadata.sorted_tables):
                connection.execute(table.delete())
        yield engine
    finally:
        engine.dispose()


@functools.cache
def _drop_at_exit(url: sa.URL) -> None:
    atexit.register(drop_own_tables, metadata, sa.create_engine(url, poolclass=sa.NullPool))


@functools.cache
def _empty_sqlite_file() -> bytes:
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).begin() as connection:
        metadata.create_all(connection)
        return connection.connection.driver_connection.serialize()
