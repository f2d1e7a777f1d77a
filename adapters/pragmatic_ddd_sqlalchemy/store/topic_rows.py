"""The rows that say which events each aggregate type has raised, and for which topic."""

import uuid
from collections.abc import Collection
from typing import NamedTuple

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import topic_table


class Route(NamedTuple):
    """An event that an aggregate type has raised. A custom resolver's topic is ``None``."""

    aggregate_type: str
    event_type: str
    topic: str | None


class TopicRows:
    """Reads and writes the routes of one outbox and destination, in the caller's transaction."""

    def __init__(self, metadata: sa.MetaData, outbox: sa.Table, destination: str) -> None:
        self.table = topic_table(metadata, outbox.schema)
        self._owner = {"outbox": outbox.name, "destination": destination}

    def read(self, connection: sa.Connection) -> set[Route]:
        """Return all routes, without locking them."""
        query = sa.select(*self.table.c[Route._fields]).filter_by(**self._owner)
        return {Route(*row) for row in connection.execute(query)}

    def add(self, connection: sa.Connection, routes: Collection[Route]) -> None:
        """Insert routes. Concurrent transactions do not wait, and may insert the same ones."""
        rows = [{"id": uuid.uuid4().hex, **self._owner, **route._asdict()} for route in routes]
        if rows:
            connection.execute(sa.insert(self.table), rows)

    def delete(self, connection: sa.Connection, aggregate_type: str) -> None:
        """Delete the routes of an aggregate type."""
        delete = sa.delete(self.table).filter_by(**self._owner, aggregate_type=aggregate_type)
        connection.execute(delete)
