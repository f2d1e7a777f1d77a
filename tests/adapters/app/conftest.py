"""Fixtures for all tests of ``pragmatic_ddd_app``."""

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
