"""Runs the segment allocator contract in memory and on each database."""

import secrets
from collections.abc import Iterator

import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.identifiers import IIdSegmentAllocator
from pragmatic_ddd.testing.id_segment_allocator import FIRST_IDS, IdSegmentAllocatorContract
from pragmatic_ddd_local import InMemorySegmentAllocator
from pragmatic_ddd_sqlalchemy import SqlAlchemySegmentAllocator, id_segment_table
from tests.support.databases import mariadb_engine, postgresql_engine, sqlite_engine


class TestInMemory(IdSegmentAllocatorContract):
    @pytest.fixture
    def allocator(self) -> IIdSegmentAllocator:
        return InMemorySegmentAllocator(FIRST_IDS)


@pytest.fixture(
    scope="module",
    params=[
        "sqlite",
        pytest.param("postgresql READ COMMITTED", marks=pytest.mark.service("postgresql")),
        pytest.param("postgresql SERIALIZABLE", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb READ COMMITTED", marks=pytest.mark.service("mariadb")),
        pytest.param("mariadb REPEATABLE READ", marks=pytest.mark.service("mariadb")),
    ],
)
def database(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[sa.Engine, sa.Table]]:
    name, _, level = request.param.partition(" ")
    if name == "sqlite":
        engine = sqlite_engine(tmp_path_factory.mktemp("segments"))
    else:
        engine = postgresql_engine(level) if name == "postgresql" else mariadb_engine(level)
    table = id_segment_table(sa.MetaData(), f"id_segment_{secrets.token_hex(6)}")
    table.create(engine)
    yield engine, table
    table.drop(engine)
    engine.dispose()


class TestSqlAlchemy(IdSegmentAllocatorContract):
    @pytest.fixture
    def allocator(self, database: tuple[sa.Engine, sa.Table]) -> IIdSegmentAllocator:
        engine, table = database
        with engine.begin() as connection:
            connection.execute(sa.delete(table))
        allocator = SqlAlchemySegmentAllocator(engine, table)
        for sequence, first in FIRST_IDS.items():
            allocator.create(sequence, first=first)
        return allocator
