"""The NATS example on MariaDB loses, repeats and reorders no event when processes are killed."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from tests.examples.nats_adapter.service import (
    Base,
    applied_numbers,
    count,
    create_app,
    create_source,
)
from tests.support.child import started
from tests.support.databases import own_database
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("nats", "mariadb")

_WORKER = "tests.examples.nats_adapter.programs.worker:serve"
_EVENTS = 500
_COUNTERS = 10
# Short, so that the other worker soon takes over what the killed one has claimed.
_SETTINGS = {
    "outbox.lease": "9s",
    "outbox.grace": "9s",
    "outbox.backoff-cap": "1s",
    "durable.lease": "3s",
}


@pytest.fixture
def engine(tmp_path):
    with own_database("mariadb", tmp_path) as url:
        engine = sa.create_engine(url)
        yield engine
        engine.dispose()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_killed_broker_and_worker_lose_repeat_and_reorder_nothing(engine, server, tmp_path):
    """The odd counters are the service's own, and the even ones belong to a second service."""
    source = create_source(
        create_sqlite_engine(tmp_path / "source.db"), server.url, settings=_SETTINGS
    )
    app = create_app(engine, server.url, settings=_SETTINGS)
    Base.metadata.create_all(engine)
    app.create_topics()
    database_url = engine.url.render_as_string(hide_password=False)
    tenth = _EVENTS // 10

    def commit(tenths):
        for number in range(tenths * tenth):
            count(source if number % 2 else app, number % _COUNTERS + 1)

    def applied():
        return sum(map(len, applied_numbers(engine).values()))

    def wait_until_applied(minimum):
        eventually(lambda: applied() >= minimum, lambda: applied_numbers(engine), seconds=120)

    commit(4)  # each kill meets a backlog
    with contextlib.ExitStack() as stack:
        stack.callback(source.engine.dispose)
        stack.enter_context(source)
        victim, survivor = (
            stack.enter_context(started(_WORKER, database_url, server.url, _SETTINGS))
            for _ in range(2)
        )
        wait_until_applied(tenth)
        server.kill()
        print(f"killed the broker after {applied()} of {4 * tenth} events")
        commit(4)
        victim.wait_for_line("started")
        survivor.wait_for_line("started")
        server.start()
        wait_until_applied(5 * tenth)
        victim.process.kill()
        print(f"killed a worker after {applied()} of {8 * tenth} events")
        commit(2)  # in each partition, these follow every redelivery
        wait_until_applied(_EVENTS)

    in_order = list(range(1, _EVENTS // _COUNTERS + 1))
    assert applied_numbers(engine) == dict.fromkeys(range(1, _COUNTERS + 1), in_order)
