"""Forks, signals and interpreter exit, with real databases and child processes.

Every committed row reaches the broker once, immediately or through the next relay, and no row waits
for its grace period unnecessarily.
"""

import datetime as dt
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay
from tests.adapters.sqlalchemy.connections.process_shop import FileBroker
from tests.support.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.outbox_builders import eventually
from tests.support.script import needs_fork, run_program
from tests.support.sqlalchemy.databases import EVERY_DATABASE

pytestmark = pytest.mark.extended

_PROGRAMS = "tests.adapters.sqlalchemy.connections.programs.forking_processes"

_TIMEOUT_SECONDS = 60
_GRACE_OR_LEASE = dt.timedelta(seconds=60)
# Sending the queue takes longer than the shutdown timeout, so the rest must be released.
_SLOWLY = {"pause": 0.2, "shutdown": 0.5}


@attrs.define
class Processes:
    """Runs programs against a database and reports the state of their messages."""

    database: OutboxDatabase
    broker: Path

    def run(
        self, program: str, *arguments: object, pause: float = 0.0, shutdown: float = 20.0
    ) -> subprocess.CompletedProcess[str]:
        return run_program(
            program,
            *arguments,
            timeout_seconds=_TIMEOUT_SECONDS,
            variables={
                "URL": self.database.engine.url.render_as_string(hide_password=False),
                "TABLE": self.database.table.name,
                "BROKER": str(self.broker),
                "PAUSE": str(pause),
                "SHUTDOWN": str(shutdown),
            },
        )

    def confirmed(self) -> Counter[str]:
        return Counter(self.broker.read_text().splitlines()) if self.broker.exists() else Counter()

    def committed(self) -> set[str]:
        with self.database.engine.connect() as connection:
            return set(connection.scalars(sa.select(self.database.table.c.message_id)))

    def owned(self) -> int:
        """Count the claimed rows, which a relay can take only after their lease expires."""
        row = self.database.table.c
        statement = sa.select(sa.func.count()).where(
            row.status.not_in(["SENT", "SKIPPED"]), row.claim_token.is_not(None)
        )
        with self.database.engine.connect() as connection:
            return connection.execute(statement).scalar_one()

    def relay_the_rest(self) -> None:
        store = self.database.store()
        relay = OutboxRelay(store=store, publisher=FileBroker(self.broker))

        def is_done() -> bool:
            relay.run_once()
            backlog = store.backlog()
            return backlog.pending + backlog.processing == 0

        self.database.pass_time(_GRACE_OR_LEASE)
        eventually(is_done)

    def assert_each_went_out_once(self, expected: int) -> None:
        self.relay_the_rest()
        assert len(self.committed()) == expected
        assert self.confirmed() == Counter(self.committed())


@pytest.fixture(params=EVERY_DATABASE)
def processes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Processes]:
    engines: dict[str, Callable[[], sa.Engine]] = {
        "sqlite": lambda: sqlite_engine(tmp_path),
        "postgresql": postgresql_engine,
        "mariadb": mariadb_engine,
    }
    with outbox_database(engines[request.param]()) as database:
        yield Processes(database, tmp_path / "broker")


@pytest.fixture
def on_sqlite(tmp_path: Path) -> Iterator[Processes]:
    with outbox_database(sqlite_engine(tmp_path)) as database:
        yield Processes(database, tmp_path / "broker")


@needs_fork
def test_workers_forked_from_a_process_that_has_published_publish_on_connections_of_their_own(
    processes: Processes,
) -> None:
    done = processes.run(f"{_PROGRAMS}:fork_workers")

    assert (done.stdout, done.stderr) == ("[0, 0, 0]\n", "")
    assert sum(processes.confirmed().values()) == 40, "at once, without a relay"
    assert processes.owned() == 0
    processes.assert_each_went_out_once(43)


@needs_fork
@pytest.mark.slow
def test_forking_while_the_parent_publishes_sends_each_event_once(processes: Processes) -> None:
    done = processes.run(f"{_PROGRAMS}:fork_while_publishing")

    assert done.stderr == ""
    codes, pushed = done.stdout.splitlines()
    assert codes == "[0, 0, 0, 0, 0, 0]"
    assert processes.owned() == 0
    processes.assert_each_went_out_once(30 + int(pushed))


@needs_fork
@pytest.mark.parametrize("moment", ["do_connect", "connect"])
def test_a_fork_waits_for_a_thread_that_is_connecting(processes: Processes, moment: str) -> None:
    done = processes.run(f"{_PROGRAMS}:fork_while_connecting", moment)

    assert (done.stdout, done.stderr) == ("[0]\n", "")
    assert len(processes.committed()) == 1, "the fork waited for the connection"


@needs_fork
def test_a_fork_waits_for_a_thread_that_needs_a_second_connection(on_sqlite: Processes) -> None:
    done = on_sqlite.run(f"{_PROGRAMS}:fork_while_a_thread_needs_two_connections")

    assert (done.stdout, done.stderr) == ("[0]\n", "")


_ENDINGS = {
    "the end of the script": f"{_PROGRAMS}:end_normally",
    "sys.exit": f"{_PROGRAMS}:end_by_exit",
    "an exception": f"{_PROGRAMS}:end_by_exception",
    "sys.exit in a thread": f"{_PROGRAMS}:exit_in_a_thread",
    "an end while daemon threads push": f"{_PROGRAMS}:end_while_threads_push",
    "two shutdowns": f"{_PROGRAMS}:shut_down_twice",
    "a shutdown by atexit": f"{_PROGRAMS}:shut_down_at_exit",
    "shutdowns in two threads": f"{_PROGRAMS}:shut_down_in_two_threads",
    "SIGTERM and then again": f"{_PROGRAMS}:terminate_twice",
}
# These depend on each database's locks and on its SQL for releasing rows.
_DIFFERS = ("the end of the script", "SIGTERM and then again")
_VARIANTS = ("an exception", "sys.exit in a thread", "two shutdowns", "a shutdown by atexit")


@pytest.mark.parametrize(
    "ending",
    [
        pytest.param(ending, marks=[pytest.mark.slow] if ending in _VARIANTS else [])
        for ending in _ENDINGS
    ],
)
def test_queued_events_are_sent_or_released_at_exit(processes: Processes, ending: str) -> None:
    if processes.database.engine.name != "sqlite" and ending not in _DIFFERS:
        pytest.skip("the same on every database")

    # A process that waited for the grace period would exceed the timeout of the run.
    processes.run(_ENDINGS[ending], **_SLOWLY)

    # SIGTERM may arrive between a commit and its announcement, which leaves that row claimed.
    assert processes.owned() <= ("SIGTERM" in ending), "the next relay need not wait"
    expected = len(processes.committed())
    assert expected >= 40
    processes.assert_each_went_out_once(expected)


@pytest.mark.slow
def test_the_events_of_a_crashed_process_are_sent_after_the_grace_period(
    processes: Processes,
) -> None:
    done = processes.run(f"{_PROGRAMS}:crash", pause=0.05)

    assert done.returncode == 0
    assert processes.owned() > 0
    processes.relay_the_rest()
    confirmed = processes.confirmed()
    assert set(confirmed) == processes.committed()
    assert len(confirmed) == 50
    assert max(confirmed.values()) <= 2, (
        "a message is sent twice if the crash came before it was marked sent"
    )


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.slow
def test_multiprocessing_children_send_or_release_their_queued_events(
    on_sqlite: Processes, method: str
) -> None:
    done = on_sqlite.run(f"{_PROGRAMS}:use_multiprocessing", method, **_SLOWLY)

    assert (done.stdout, done.stderr) == ("[0, 0]\n", "")
    assert on_sqlite.owned() == 0
    on_sqlite.assert_each_went_out_once(65)
