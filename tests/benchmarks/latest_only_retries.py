"""The cost of a healthy event while a ``latest_only`` subscriber has many retries, on PostgreSQL.

It imports only the public API, so ``PYTHONPATH`` can select any release. It creates a database of
its own on the given server, and drops it afterwards.
"""

import argparse
import contextlib
import datetime as dt
import logging
import queue
import secrets
import statistics
import threading
import time
from collections.abc import Iterator

import sqlalchemy as sa
from sqlalchemy import orm

import pragmatic_ddd_sqlalchemy
from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Router, Versioned

_FAILING = "during-the-outage"
_SETTLING_SECONDS = 10  # for the start, which counts the backlog
_PAGES = """
SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) FROM pg_statio_user_tables
WHERE relname IN ('durable_queue', 'durable_delivery')
"""


class Base(orm.DeclarativeBase):
    pass


class ProductChanged(DomainEvent, name="retries.product.changed"):
    pass


class Product(Base, Versioned, AggregateRoot, name="retries.product"):
    __tablename__ = "products"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)


def add_product(name: str, session: orm.Session) -> None:
    product = Product(id=name)
    product.collect_event(ProductChanged(aggregate_id=name))
    session.add(product)


router = Router()
indexed: "queue.Queue[str]" = queue.Queue()
has_failed = threading.Event()


@router.subscriber("search", latest_only=True)
def index(event: ProductChanged) -> None:
    if event.aggregate_id == _FAILING:
        has_failed.set()
        raise ConnectionError("the search index is down")
    indexed.put(event.aggregate_id)


@contextlib.contextmanager
def _own_database(server: str) -> Iterator[sa.URL]:
    name = f"retries_{secrets.token_hex(4)}"
    with _connected(sa.make_url(server)) as admin:
        admin.exec_driver_sql(f"CREATE DATABASE {name}")
        try:
            yield sa.make_url(server).set(database=name)
        finally:
            admin.exec_driver_sql(f"DROP DATABASE {name} WITH (FORCE)")


def _connected(url: sa.URL) -> sa.Connection:
    return sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect()


@contextlib.contextmanager
def _running(url: sa.URL) -> Iterator[Application[sa.Engine]]:
    app = Application.service(
        "shop", sa.create_engine(url), metadata=Base.metadata, routers=[router]
    )
    Base.metadata.create_all(app.engine)
    with app:
        yield app
    app.store.close()
    app.engine.dispose()


def _copy_the_retry(connection: sa.Connection, size: int) -> None:
    key = "md5(CAST(number AS text))"
    changed = dict.fromkeys(["queue_key", "message_id", "aggregate_id"], key)
    changed["status_at"] = "status_at - number * interval '1 millisecond'"
    for table_name in ("durable_queue", "durable_delivery"):
        table = Base.metadata.tables[table_name]
        connection.execute(
            table.update().values(due_at=dt.datetime.now(dt.UTC) + dt.timedelta(hours=1))
        )
        connection.exec_driver_sql(f"ALTER TABLE {table_name} SET (autovacuum_enabled = off)")
        # Building the indexes afterwards is several times faster.
        for table_index in table.indexes:
            table_index.drop(connection)
        names = [column.name for column in table.c if column.name != "id"]
        values = ", ".join(changed.get(name, name) for name in names)
        connection.exec_driver_sql(
            f"INSERT INTO {table_name} ({', '.join(names)}) "
            f"SELECT {values} FROM {table_name}, generate_series(2, {size}) AS number"
        )
        for table_index in table.indexes:
            table_index.create(connection)
        connection.exec_driver_sql(f"VACUUM ANALYZE {table_name}")


def _publish_statistics(driver_connection: sa.engine.interfaces.DBAPIConnection, _: object) -> None:
    """PostgreSQL otherwise publishes a connection's counters up to ten seconds later."""
    if driver_connection:
        driver_connection.cursor().execute("SELECT pg_stat_force_next_flush()")
        driver_connection.commit()


def _waits(app: Application[sa.Engine], count: int, seconds: float) -> list[float]:
    """Return the seconds from each commit to its call, for the events that meet the deadline."""
    deadline = time.monotonic() + seconds
    waits: list[float] = []
    with contextlib.suppress(queue.Empty):
        while len(waits) < count and time.monotonic() < deadline:
            app.execute(add_product, secrets.token_hex(8))
            committed_at = time.monotonic()
            indexed.get(timeout=seconds)
            waits.append(time.monotonic() - committed_at)
    return waits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True, help="a PostgreSQL server, version 15 or later")
    parser.add_argument("--size", type=int, default=100_000, help="the number of retries")
    parser.add_argument("--events", type=int, default=50, help="the number of healthy events")
    parser.add_argument("--deadline", type=float, default=30, help="seconds for those events")
    arguments = parser.parse_args()
    logging.disable(logging.ERROR)
    print("measuring", *pragmatic_ddd_sqlalchemy.__path__)

    with _own_database(arguments.url) as url, _connected(url) as connection:
        with _running(url) as app:
            app.execute(add_product, _FAILING)
            if not has_failed.wait(arguments.deadline):
                raise TimeoutError("the subscriber was not called")
        # The traceback would only make the table larger.
        connection.exec_driver_sql("UPDATE durable_delivery SET traceback = NULL")
        _copy_the_retry(connection, arguments.size)
        connection.exec_driver_sql("SELECT pg_stat_force_next_flush()")
        sa.event.listen(sa.Pool, "checkin", _publish_statistics)
        with _running(url) as app:
            time.sleep(_SETTLING_SECONDS)
            before = connection.exec_driver_sql(_PAGES).scalar_one()
            waits = _waits(app, arguments.events, arguments.deadline)
            pages = connection.exec_driver_sql(_PAGES).scalar_one() - before

    if not waits:
        print(f"{arguments.size:,} retries: no event was handled in {arguments.deadline:g} s")
        return
    print(
        f"{arguments.size:,} retries, {len(waits)} healthy events: "
        f"{pages / len(waits):,.0f} pages for each, "
        f"median wait {statistics.median(waits) * 1000:,.0f} ms, "
        f"longest {max(waits) * 1000:,.0f} ms"
    )


if __name__ == "__main__":
    main()
