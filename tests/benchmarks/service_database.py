"""A database for the benchmarks that run an ``Application`` on the orders."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import durable_tables, outbox_table
from tests.support.costs.databases import BenchDatabase, server_options
from tests.support.costs.orders import order_table
from tests.support.databases import own_database


@contextmanager
def service_database() -> Iterator[BenchDatabase]:
    """Yield a new PostgreSQL database with a service's tables, and without synchronous commits."""
    metadata = sa.MetaData()
    outbox = outbox_table(metadata)
    orders = order_table(metadata, "orders")
    durable_tables(metadata)
    with own_database("postgresql", Path()) as url:
        engine = sa.create_engine(url, connect_args={"options": server_options(synchronous=False)})
        try:
            metadata.create_all(engine)
            yield BenchDatabase(kind="postgresql", engine=engine, outbox=outbox, orders=orders)
        finally:
            engine.dispose()
