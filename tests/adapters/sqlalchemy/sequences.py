"""Fixtures: an allocator of the sequence ``test`` on each database in turn."""

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import SqlAlchemySegmentAllocator, id_segment_table
from tests.support.databases import mariadb_engine, postgresql_engine, sqlite_engine
from tests.support.sqlalchemy.databases import EVERY_DATABASE


def engine_of(database: str, folder: Path) -> sa.Engine:
    if database == "sqlite":
        return sqlite_engine(folder)
    return postgresql_engine() if database == "postgresql" else mariadb_engine()


@contextmanager
def sequences_on(engine: sa.Engine) -> Iterator[SqlAlchemySegmentAllocator]:
    """Create a uniquely named sequence table, and drop it on exit."""
    metadata = sa.MetaData()
    table = id_segment_table(metadata, f"id_segment_{secrets.token_hex(6)}")
    metadata.create_all(engine)
    earlier = set(threading.enumerate())
    try:
        allocator = SqlAlchemySegmentAllocator(engine, table)
        allocator.create("test")
        yield allocator
    finally:
        # A segment being prefetched holds a connection, which ``dispose`` would leave open.
        for thread in set(threading.enumerate()) - earlier:
            if "ids of " in thread.name:
                thread.join()
        metadata.drop_all(engine)
        engine.dispose()


@pytest.fixture(params=EVERY_DATABASE)
def any_allocator(
    request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[SqlAlchemySegmentAllocator]:
    with sequences_on(engine_of(request.param, tmp_path)) as allocator:
        yield allocator


@pytest.fixture
def sqlite_allocator(tmp_path: Path) -> Iterator[SqlAlchemySegmentAllocator]:
    with sequences_on(sqlite_engine(tmp_path)) as allocator:
        yield allocator
