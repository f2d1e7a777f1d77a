"""An outbox store whose connections a test can cut or silence."""

import contextlib

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.support.tcp_gate import TcpGate

POOL_SIZE = 5


@contextlib.contextmanager
def behind_a_gate(database, **options):
    """Yield a gate, and a store whose full pool of connections passes through it."""
    url = database.engine.url
    with TcpGate((url.host, url.port)) as gate:
        engine = sa.create_engine(
            url.set(host="127.0.0.1", port=gate.port),
            pool_size=POOL_SIZE,
            max_overflow=0,
            connect_args=_without_tls(url.get_driver_name()),
            **options,
        )
        for connection in [engine.connect() for _ in range(POOL_SIZE)]:
            connection.close()
        try:
            yield gate, SqlAlchemyOutboxStore(engine, database.table)
        finally:
            engine.dispose()


def _without_tls(driver):
    """The gate has to read the requests."""
    options = {"pymysql": {"ssl_disabled": True}, "pg8000": {"ssl_context": False}}
    return options.get(driver, {"sslmode": "disable"})
