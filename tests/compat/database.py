"""Dumps the rows of a database as text, and restores a database from a snapshot."""

import re
import tempfile
from contextlib import contextmanager
from pathlib import Path

import sqlalchemy as sa

from tests.compat.application import ACCOUNTS, OUTBOX
from tests.support.databases import own_database


@contextmanager
def restored(name, ddl, rows):
    """Yield the URL of a new database that has the tables and rows of a snapshot."""
    with tempfile.TemporaryDirectory() as folder, own_database(name, Path(folder)) as url:
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            for lines in ddl:
                connection.exec_driver_sql("\n".join(lines))
            ACCOUNTS.create(connection)
            for table, records in rows.items():
                columns = ", ".join(records[0])
                values = ", ".join(f":{column}" for column in records[0])
                insert = sa.text(f"INSERT INTO {table} ({columns}) VALUES ({values})")
                connection.execute(insert, records)
        yield url


def dump(engine, tables):
    """Return the rows of each table that has any, as the driver reads them."""
    with engine.connect() as connection:
        return {table.name: rows for table in tables if (rows := _rows(connection, table))}


def _rows(connection, table):
    assigns_ids = table.name in (OUTBOX.name, "durable_delivery")  # again, on insert
    names = [column.name for column in table.c if not (assigns_ids and column.name == "id")]
    order = ", ".join(column.name for column in table.primary_key)
    query = sa.text(f"SELECT {', '.join(names)} FROM {table.name} ORDER BY {order}")
    rows = connection.execute(query).mappings()
    return [{name: _in_the_past(name, row[name]) for name in row} for row in rows]


def _in_the_past(column, value):
    """Move timestamps to 2020, so that leases and backoffs have expired by any clock.

    The year 9999 marks an unconfirmed row, and is kept.
    """
    is_timestamp = column.endswith(("_at", "_since"))
    return re.sub(r"^20\d\d", "2020", str(value)) if value and is_timestamp else value
