"""LISTEN and NOTIFY, and how each driver waits for a notification."""

import asyncio
import contextlib
import selectors
from collections.abc import Collection
from typing import Any

import sqlalchemy as sa
from sqlalchemy.util import concurrency

from pragmatic_ddd_sqlalchemy.backends.interfaces.notifications import INotifications, Receive
from pragmatic_ddd_sqlalchemy.sql import Sql, schema_of

# The table's OID fits into a channel name, and is the same however a process spells the table.
_CHANNEL = """'outbox_' || CAST(CAST(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))
    AS regclass) AS oid)"""
_SELECT_CHANNEL = Sql(f"SELECT {_CHANNEL}")
_NOTIFY = Sql(f"SELECT pg_notify({_CHANNEL}, '')")


class PostgreSqlNotifications(INotifications):
    """Needs no privilege on the table."""

    drivers: Collection[str] = ("psycopg", "psycopg2", "asyncpg")

    def notify(self, connection: sa.Connection, table: sa.Table) -> None:
        _NOTIFY.execute(connection, _name_of(table, connection))

    def listen(self, connection: sa.Connection, table: sa.Table) -> Receive:
        channel = channel_of(table, connection)
        connection.exec_driver_sql(f"LISTEN {channel}")
        connection.commit()
        subscribe = _SUBSCRIBE[connection.dialect.driver]
        return subscribe(connection.connection.driver_connection, channel)


def channel_of(table: sa.Table, connection: sa.Connection) -> str:
    """Return the name of a table's notification channel."""
    return str(_SELECT_CHANNEL.execute(connection, _name_of(table, connection)).scalar_one())


def _name_of(table: sa.Table, connection: sa.Connection) -> dict[str, str | None]:
    return {"schema": schema_of(table, connection), "name": table.name}


def _psycopg(connection: Any, _channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    # stop_after is a minimum: the iterator also yields the rest of what it has read.
    def receive(seconds: float) -> bool:
        notifications = connection.notifies(timeout=seconds, stop_after=1)
        if hasattr(notifications, "__aiter__"):
            return concurrency.await_only(is_any(notifications))
        return bool(list(notifications))

    async def is_any(notifications: Any) -> bool:  # noqa: ANN401
        return bool([one async for one in notifications])

    return receive


def _psycopg2(connection: Any, _channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    def receive(seconds: float) -> bool:
        with selectors.DefaultSelector() as selector:
            selector.register(connection, selectors.EVENT_READ)
            if selector.select(seconds):
                connection.poll()
        has_received = bool(connection.notifies)
        connection.notifies.clear()
        return has_received

    return receive


def _asyncpg(connection: Any, channel: str) -> Receive:  # noqa: ANN401  # an optional driver
    received = asyncio.Event()
    concurrency.await_only(connection.add_listener(channel, lambda *_: received.set()))

    async def receive(seconds: float) -> bool:
        if connection.is_closed():
            raise ConnectionError("the connection was closed")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await received.wait()
        has_received = received.is_set()
        received.clear()
        return has_received

    return lambda seconds: concurrency.await_only(receive(seconds))


_SUBSCRIBE = {"psycopg": _psycopg, "psycopg2": _psycopg2, "asyncpg": _asyncpg}
