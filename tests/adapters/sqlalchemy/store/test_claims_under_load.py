"""No event is reordered or duplicated under concurrent writers, relays and failures.

For more load:

    EVENTS=10000 pytest -m "" tests/adapters/sqlalchemy/store/test_claims_under_load.py
"""

import os
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.adapters.sqlalchemy.store.traffic import Traffic
from tests.support.databases import (
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)

_EVENTS = int(os.environ.get("EVENTS", "450"))


def _assert_each_arrives_once_in_order(
    engine: sa.Engine, *, events: int, writers: int, relays: int
) -> None:
    with outbox_database(engine) as database:
        traffic = Traffic(database, events)
        traffic.run(writers=writers, relays=relays)

        broker = traffic.broker
        assert (broker.overtaken, broker.doubled, traffic.lost_leases) == (0, 0, 0)
        assert broker.taken == traffic.stored >= events
        backlog = database.store().backlog()
        assert (backlog.pending, backlog.processing, backlog.failed) == (0, 0, 0)
        if engine.name in {"mysql", "mariadb"}:
            assert traffic.born_owned == 0
        else:
            assert traffic.born_owned > traffic.stored / 10


@pytest.mark.service("postgresql")
def test_nothing_is_overtaken_on_postgresql() -> None:
    _assert_each_arrives_once_in_order(postgresql_engine(), events=_EVENTS, writers=4, relays=2)


@pytest.mark.service("mariadb")
def test_nothing_is_overtaken_on_mariadb() -> None:
    _assert_each_arrives_once_in_order(mariadb_engine(), events=_EVENTS, writers=4, relays=2)


def test_nothing_is_overtaken_on_sqlite(tmp_path: Path) -> None:
    _assert_each_arrives_once_in_order(sqlite_engine(tmp_path), events=_EVENTS, writers=2, relays=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "engine",
    [
        pytest.param(postgresql_engine, marks=pytest.mark.service("postgresql")),
        pytest.param(mariadb_engine, marks=pytest.mark.service("mariadb")),
    ],
)
def test_nothing_is_overtaken_in_a_longer_run(engine) -> None:
    _assert_each_arrives_once_in_order(engine(), events=1500, writers=4, relays=2)
