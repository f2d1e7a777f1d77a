"""LISTEN and NOTIFY, and how each driver waits for a notification."""

import asyncio
import contextlib
import selectors
import socket
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.util import concurrency

from pragmatic_ddd_sqlalchemy.backends.interfaces.notifications import INotifications, IReceiver
from pragmatic_ddd_sqlalchemy.primitives.sql import Sql, schema_of

type _DriverConnection = Any  # the drivers are optional

# The table's OID fits into a channel name, and is the same however a process spells the table.
_CHANNEL = """'outbox_' || CAST(CAST(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))
    AS regclass) AS oid)"""
_SELECT_CHANNEL = Sql(f"SELECT {_CHANNEL}")
_NOTIFY = Sql(f"SELECT pg_notify({_CHANNEL}, unnest(CAST(:payloads AS text[])))")


class PostgreSqlNotifications(INotifications):
    """Sends and receives notifications with NOTIFY and LISTEN, which need no table privilege."""

    drivers: Collection[str] = ("psycopg", "psycopg2", "asyncpg")

    def notify(self, connection: sa.Connection, table: sa.Table, payloads: Sequence[str]) -> None:
        _NOTIFY.execute(connection, {**_name_of(table, connection), "payloads": list(payloads)})

    def listen(self, connection: sa.Connection, table: sa.Table) -> IReceiver:
        channel = channel_of(table, connection)
        connection.exec_driver_sql(f"LISTEN {channel}")
        connection.commit()
        driver_connection = connection.connection.driver_connection
        if connection.dialect.driver == "asyncpg":
            return _AsyncpgReceiver(driver_connection, channel)
        if connection.dialect.driver == "psycopg2":
            return _BlockingReceiver(driver_connection, _read_psycopg2)
        if connection.dialect.is_async:
            return _AsyncPsycopgReceiver(driver_connection)
        return _BlockingReceiver(driver_connection, _read_psycopg)


def channel_of(table: sa.Table, connection: sa.Connection) -> str:
    """Return the name of a table's notification channel."""
    return str(_SELECT_CHANNEL.execute(connection, _name_of(table, connection)).scalar_one())


def _name_of(table: sa.Table, connection: sa.Connection) -> dict[str, str | None]:
    return {"schema": schema_of(table, connection), "name": table.name}


def _read_psycopg(connection: _DriverConnection) -> list[str]:
    """Read without blocking. While ``Connection.notifies`` waits, it wakes ten times a second."""
    connection.pgconn.consume_input()
    notifications = iter(connection.pgconn.notifies, None)
    encoding = connection.info.encoding
    return [notification.extra.decode(encoding, "replace") for notification in notifications]


def _read_psycopg2(connection: _DriverConnection) -> list[str]:
    connection.poll()
    payloads = [notification.payload for notification in connection.notifies]
    connection.notifies.clear()
    return payloads


class _BlockingReceiver(IReceiver):
    """Waits for the connection's socket, and for a second one that ``interrupt`` writes to."""

    def __init__(
        self, connection: _DriverConnection, read: Callable[[_DriverConnection], list[str]]
    ) -> None:
        self._connection = connection
        self._read = read
        self._interruptions, self._interrupter = socket.socketpair()
        self._closing = threading.Lock()  # a closed socket's descriptor may be reused at once

    def receive(self, seconds: float) -> Sequence[str]:
        with selectors.DefaultSelector() as selector:
            selector.register(self._connection.fileno(), selectors.EVENT_READ)
            selector.register(self._interruptions, selectors.EVENT_READ)
            ready = selector.select(seconds)
        if any(key.fileobj is self._interruptions for key, _ in ready):
            self._interruptions.recv(1)
        return self._read(self._connection)

    def interrupt(self) -> None:
        if self._closing.acquire(blocking=False):
            with contextlib.suppress(OSError):
                self._interrupter.send(b"!")
            self._closing.release()

    def close(self) -> None:
        with self._closing:
            self._interrupter.close()
            self._interruptions.close()


class _LoopReceiver(IReceiver):
    """Waits on the event loop on which SQLAlchemy runs the caller."""

    def __init__(self, connection: _DriverConnection) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._ready = asyncio.Event()

    def interrupt(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._ready.set)

    def close(self) -> None:
        return

    async def _wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._ready.wait()
        self._ready.clear()


class _AsyncPsycopgReceiver(_LoopReceiver):
    def receive(self, seconds: float) -> Sequence[str]:
        descriptor = self._connection.fileno()
        self._loop.add_reader(descriptor, self._ready.set)
        try:
            concurrency.await_only(self._wait(seconds))
        finally:
            self._loop.remove_reader(descriptor)
        return _read_psycopg(self._connection)


class _AsyncpgReceiver(_LoopReceiver):
    def __init__(self, connection: _DriverConnection, channel: str) -> None:
        super().__init__(connection)
        self._payloads: list[str] = []
        connection.add_termination_listener(lambda _: self._ready.set())
        concurrency.await_only(connection.add_listener(channel, self._collect))

    def receive(self, seconds: float) -> Sequence[str]:
        if self._connection.is_closed():
            raise ConnectionError("the connection was closed")
        concurrency.await_only(self._wait(seconds))
        payloads = self._payloads
        self._payloads = []
        return payloads

    def _collect(self, _connection: object, _sender: int, _channel: str, payload: str) -> None:
        self._payloads.append(payload)
        self._ready.set()
