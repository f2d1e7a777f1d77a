"""Fixtures for all tests of the SQLAlchemy adapter."""

import socket

import pytest
import sqlalchemy as sa

from tests.support.durable.fixtures import (
    app,
    database,
    database_named,
    engine,
    new_engine,
    new_store,
    time_out,
    transactions,
    wake,
    warm_store,
)

__all__ = [
    "app",
    "database",
    "database_named",
    "engine",
    "new_engine",
    "new_store",
    "time_out",
    "transactions",
    "wake",
    "warm_store",
]


@pytest.fixture
def unreachable_engine():
    """An engine for a port that the test has reserved, but does not listen on."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        host, port = reserved.getsockname()
        yield sa.create_engine(f"postgresql+psycopg://test@{host}:{port}/test?connect_timeout=2")
