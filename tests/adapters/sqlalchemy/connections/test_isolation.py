"""A connection that breaks while its isolation level is set or reset keeps its pool slot."""

import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import IdAllocationError, OutboxStoreError
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemySegmentAllocator, id_segment_table
from pragmatic_ddd_sqlalchemy.connections.timeouts import _shut_down_socket
from tests.support import servers
from tests.support.databases import mariadb_engine, outbox_database

_SET, _RESET = 1, 2


def pg8000_engine():
    url = sa.make_url(servers.postgresql_url()).set(drivername="postgresql+pg8000")
    return sa.create_engine(url, connect_args={"ssl_context": False})


def break_connection_at(call, engine, monkeypatch):
    """Shut the socket down just before the given call that changes the level."""
    calls, original = [], engine.dialect.set_isolation_level

    def set_level(connection, level):
        calls.append(level)
        if len(calls) == call:
            assert _shut_down_socket(connection)
        original(connection, level)

    monkeypatch.setattr(engine.dialect, "set_isolation_level", set_level)


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("call", [_SET, _RESET])
def test_the_store_returns_the_broken_connection(call, monkeypatch):
    with outbox_database(pg8000_engine()) as database:
        store = database.store()
        store.store([a_message()])
        break_connection_at(call, database.engine, monkeypatch)

        if call == _SET:
            with pytest.raises(OutboxStoreError):
                store.backlog()
        else:
            store.backlog()

        assert database.engine.pool.checkedout() == 0
        assert store.backlog().pending == 1


@pytest.mark.parametrize("call", [_SET, _RESET])
@pytest.mark.parametrize(
    "new_engine",
    [
        pytest.param(pg8000_engine, marks=pytest.mark.service("postgresql")),
        pytest.param(mariadb_engine, marks=pytest.mark.service("mariadb")),
    ],
)
def test_the_id_allocator_returns_the_broken_connection(new_engine, call, monkeypatch, request):
    engine = new_engine()
    request.addfinalizer(engine.dispose)
    table = id_segment_table(sa.MetaData(), name=f"ids_{secrets.token_hex(6)}")
    table.create(engine)
    request.addfinalizer(lambda: table.drop(engine))
    allocator = SqlAlchemySegmentAllocator(engine, table)
    allocator.create("order")
    break_connection_at(call, engine, monkeypatch)

    if call == _SET:
        with pytest.raises(IdAllocationError):
            allocator.allocate("order", size=1)
    else:
        allocator.allocate("order", size=1)

    assert engine.pool.checkedout() == 0
    assert allocator.allocate("order", size=1).first == (1 if call == _SET else 2)
