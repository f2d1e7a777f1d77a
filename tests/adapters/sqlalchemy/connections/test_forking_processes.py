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
from tests.adapters.sqlalchemy.databases import EVERY_DATABASE
from tests.databases import (
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.script import needs_fork, run_script
from tests.unit.application.outbox.builders import eventually

_TIMEOUT_SECONDS = 60
_GRACE_OR_LEASE = dt.timedelta(seconds=60)
# Sending the queue takes longer than the shutdown timeout, so the rest must be released.
_SLOWLY = {"pause": 0.2, "shutdown": 0.5}

_SETUP = """
import datetime as dt
import os
import signal
import sys
import threading
import time

from tests.adapters.sqlalchemy.connections.process_shop import ProcessShop
from tests.forked import exit_codes, in_child
from tests.unit.application.outbox.builders import a_message, eventually, push, seconds

shop = ProcessShop(pause_seconds=PAUSE, shutdown_seconds=SHUTDOWN)
eager = shop.eager


def push_some(prefix, count):
    for number in range(count):
        push(eager, a_message(f"{prefix}-{number}", of=f"{prefix}-{number}"))

"""


@attrs.define
class Processes:
    """Runs scripts against a database and reports the state of their messages."""

    database: OutboxDatabase
    broker: Path

    def run(
        self, body: str, *, pause: float = 0.0, shutdown: float = 20.0
    ) -> subprocess.CompletedProcess[str]:
        return run_script(
            _SETUP.replace("PAUSE", str(pause)).replace("SHUTDOWN", str(shutdown)),
            body,
            timeout_seconds=_TIMEOUT_SECONDS,
            variables={
                "URL": self.database.engine.url.render_as_string(hide_password=False),
                "TABLE": self.database.table.name,
                "BROKER": str(self.broker),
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
    done = processes.run("""
        push_some("parent", 5)
        assert eager.wait_until_idle(seconds(20))
        parents = shop.connection_ids()

        def work():
            prefix = f"child-{os.getpid()}"
            shop.store.store([a_message(f"{prefix}-left")])
            push_some(prefix, 10)
            assert not shop.connection_ids() & parents
            assert eager.wait_until_idle(seconds(20))  # a shutdown leaves unclaimed rows behind
            begun = time.monotonic()
            assert eager.shutdown()
            assert time.monotonic() - begun < 20

        print(exit_codes([in_child(work) for _ in range(3)]))
        push_some("parent again", 5)
        assert eager.wait_until_idle(seconds(20))
    """)

    assert (done.stdout, done.stderr) == ("[0, 0, 0]\n", "")
    assert sum(processes.confirmed().values()) == 40, "at once, without a relay"
    assert processes.owned() == 0
    processes.assert_each_went_out_once(43)


@needs_fork
@pytest.mark.slow
def test_forking_while_the_parent_publishes_sends_each_event_once(processes: Processes) -> None:
    done = processes.run("""
        is_over = threading.Event()
        pushed = [0, 0]

        def be_busy(number):
            while not is_over.is_set():
                push_some(f"parent-{number}-{pushed[number]}", 1)
                pushed[number] += 1

        def work():
            push_some(f"child-{os.getpid()}", 5)
            assert eager.shutdown()

        threads = [threading.Thread(target=be_busy, args=(number,)) for number in range(2)]
        for thread in threads:
            thread.start()
        children = []
        for _ in range(6):
            before = sum(pushed)
            eventually(lambda: sum(pushed) > before)
            children.append(in_child(work))
        print(exit_codes(children))
        is_over.set()
        for thread in threads:
            thread.join()
        assert eager.shutdown()
        print(sum(pushed))
    """)

    assert done.stderr == ""
    codes, pushed = done.stdout.splitlines()
    assert codes == "[0, 0, 0, 0, 0, 0]"
    assert processes.owned() == 0
    processes.assert_each_went_out_once(30 + int(pushed))


@needs_fork
@pytest.mark.parametrize("moment", ["do_connect", "connect"])
def test_a_fork_waits_for_a_thread_that_is_connecting(processes: Processes, moment: str) -> None:
    done = processes.run(
        f"""
        moment = "{moment}"
        """
        """
        import sqlalchemy as sa

        is_connecting, is_forking, has_forked = (threading.Event() for _ in range(3))
        connected = []

        def take_long(*_):
            is_connecting.set()
            is_forking.wait(30)
            has_forked.wait(0.5)  # OpenSSL, or SQLAlchemy, has a lock that a child inherits
            connected.append(True)

        sa.event.listen(shop.engine, moment, take_long)
        connecting = threading.Thread(target=lambda: shop.engine.connect().close())
        connecting.start()
        is_connecting.wait()
        # The first is called before those that were there before, the second after them.
        os.register_at_fork(before=is_forking.set, after_in_parent=has_forked.set)
        print(exit_codes([in_child(lambda: push_some("child", int(bool(connected))))]))
        connecting.join()
        """
    )

    assert (done.stdout, done.stderr) == ("[0]\n", "")
    assert len(processes.committed()) == 1, "the fork waited for the connection"


@needs_fork
def test_a_fork_waits_for_a_thread_that_needs_a_second_connection(on_sqlite: Processes) -> None:
    done = on_sqlite.run("""
        from pragmatic_ddd_sqlalchemy.connections import forking

        forking._MAX_WAIT_SECONDS = 30
        is_held, is_forking = threading.Event(), threading.Event()

        def hold_two():
            with shop.engine.connect():
                is_held.set()
                is_forking.wait()
                end = time.monotonic() + 0.5
                while time.monotonic() < end:  # at some of these the fork waits already
                    with shop.engine.connect():
                        time.sleep(0.001)

        holder = threading.Thread(target=hold_two)
        holder.start()
        is_held.wait()
        os.register_at_fork(before=is_forking.set)  # called before those that were there before
        begun = time.monotonic()
        print(exit_codes([in_child(lambda: push_some("child", 1))]))
        assert time.monotonic() - begun < 25
        holder.join()
    """)

    assert (done.stdout, done.stderr) == ("[0]\n", "")


_ENDINGS = {
    "the end of the script": "pass",
    "sys.exit": "sys.exit(3)",
    "an exception": "raise ZeroDivisionError",
    "sys.exit in a thread": "threading.Thread(target=sys.exit).start()",
    "an end while daemon threads push": """
def keep_pushing():
    for number in range(10**6):
        push_some(f"daemon-{number}", 1)
        time.sleep(0.05)  # SQLite's write lock is not fair: a tight loop starves other writers

threading.Thread(target=keep_pushing, daemon=True).start()
eventually(lambda: shop.broker.begun > 3)
""",
    "two shutdowns": "eager.shutdown(); eager.shutdown()",
    "a shutdown by atexit": "import atexit; atexit.register(eager.shutdown)",
    "shutdowns in two threads": """
threads = [threading.Thread(target=eager.shutdown) for _ in range(2)]
for thread in threads: thread.start()
for thread in threads: thread.join()
""",
    "SIGTERM and then again": """
def terminate(*_, longest_call=shop.broker.longest_call):
    # The interrupted transaction may block the workers, so this wait is expected to time out.
    shop.broker.longest_call = seconds(0.1)
    eager.shutdown()
    shop.broker.longest_call = longest_call
    sys.exit(0)

signal.signal(signal.SIGTERM, terminate)
threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGTERM)).start()
threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
push_some("more", 10**6)
""",
}
# These depend on each database's locks and on its SQL for releasing rows.
_DIFFERS = ("the end of the script", "SIGTERM and then again")
_VARIANTS = ("an exception", "sys.exit in a thread", "two shutdowns", "a shutdown by atexit")


@pytest.mark.parametrize(
    "ending",
    [pytest.param(one, marks=[pytest.mark.slow] if one in _VARIANTS else []) for one in _ENDINGS],
)
def test_queued_events_are_sent_or_released_at_exit(processes: Processes, ending: str) -> None:
    if processes.database.engine.name != "sqlite" and ending not in _DIFFERS:
        pytest.skip("the same on every database")

    # A process that waited for the grace period would exceed the timeout of the run.
    processes.run(f"push_some('m', 40)\n{_ENDINGS[ending]}", **_SLOWLY)

    # SIGTERM may arrive between a commit and its announcement, which leaves that row claimed.
    assert processes.owned() <= ("SIGTERM" in ending), "the next relay need not wait"
    expected = len(processes.committed())
    assert expected >= 40
    processes.assert_each_went_out_once(expected)


@pytest.mark.slow
def test_the_events_of_a_crashed_process_are_sent_after_the_grace_period(
    processes: Processes,
) -> None:
    done = processes.run(
        "push_some('m', 49); shop.broker.pause_seconds = 3600; push_some('hung', 1); os._exit(0)",
        pause=0.05,
    )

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
    done = on_sqlite.run(
        f"""
        import multiprocessing

        def work(prefix):
            push_some(prefix, 30)

        if __name__ == "__main__":
            push_some("parent", 5)
            context = multiprocessing.get_context("{method}")
            children = [context.Process(target=work, args=(f"child {{n}}",)) for n in range(2)]
            for child in children:
                child.start()
            for child in children:
                child.join(40)
            print([child.exitcode for child in children])
        """,
        **_SLOWLY,
    )

    assert (done.stdout, done.stderr) == ("[0, 0]\n", "")
    assert on_sqlite.owned() == 0
    on_sqlite.assert_each_went_out_once(65)
