"""Deploys, rollbacks and second deploys under traffic, as the manual describes them."""

import contextlib
import multiprocessing

import pytest
import sqlalchemy as sa

from tests.adapters.cli import releases
from tests.support.databases import own_database
from tests.support.durable.service import rows
from tests.support.script import needs_fork
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.service("postgresql"),
    pytest.mark.timeout(500),
    needs_fork,
]

# The processes are forked from one that has imported these, which saves most of each start.
_PRELOADED = [
    "__main__",
    releases.__name__,
    "pragmatic_ddd_cli.commands",
    "pragmatic_ddd_cli.doctor",
    "pragmatic_ddd_app.doctor.checks",
    "pragmatic_ddd_sqlalchemy.backends.postgresql.backend",
    "psycopg",
    "sqlalchemy.dialects.postgresql",
]
_PATIENCE_SECONDS = 90
_EVENTS_PER_RELEASE = 40


class Service:
    """A web process and two workers. A release is the list of its subscribers' names."""

    def __init__(self, url, stack):
        self._url = url
        self._stack = stack
        self._engine = sa.create_engine(url, poolclass=sa.NullPool)
        self._web = None
        self._workers = []
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(_PRELOADED)
        assert _exit_code(self._start(releases.create)) == 0

    def run(self, release, words):
        return _exit_code(self._start(releases.command, release, words))

    def succeed(self, release, words):
        assert self.run(release, words) == 0

    def deploy(self, release):
        """Start a release beside the former one, and then stop that one process after another.

        Returns:
            The deposits at a moment when both releases were running.
        """
        self.succeed(release, "doctor --deploy")
        starts = [self._context.Event() for _ in range(3)]
        web = self._start(releases.web, release, starts[0])
        workers = [self._start(releases.worker, release, start) for start in starts[1:]]
        assert all(start.wait(_PATIENCE_SECONDS) for start in starts)
        deposits = self.deposits()
        self.stop()
        self._web = web
        self._workers = workers
        enough = sum(self.deposits().values()) + _EVENTS_PER_RELEASE
        eventually(lambda: sum(self.deposits().values()) >= enough, seconds=_PATIENCE_SECONDS)
        return deposits

    def stop(self):
        """Stop the workers first, so that they leave a backlog."""
        while self._workers:
            _stop(self._workers.pop())
        _stop(self._web)
        self._web = None

    def drain(self, *names):
        _stop(self._web)
        self._web = None
        unsent = "SELECT 1 FROM outbox_message WHERE status <> 'SENT'"
        unfinished = "SELECT subscriber FROM durable_delivery WHERE status <> 'DONE'"
        eventually(lambda: not rows(self._engine, unsent), seconds=_PATIENCE_SECONDS)
        eventually(
            lambda: not any(name in names for (name,) in rows(self._engine, unfinished)),
            seconds=_PATIENCE_SECONDS,
        )
        self.stop()
        counts = rows(self._engine, "SELECT subscriber, count(*) FROM handled GROUP BY 1")
        print(f"{sum(self.deposits().values())} events, handled by {dict(counts)}")

    def skip_waiting(self, name):
        """Save the 30 seconds for which a subscriber that has stopped still counts as served."""
        earlier = sa.text(
            "UPDATE durable_subscription SET served_at = served_at - interval '30 s' "
            "WHERE subscriber = :name"
        )
        with self._engine.begin() as connection:
            connection.execute(earlier, {"name": name})

    def deposits(self):
        return dict(rows(self._engine, "SELECT id, deposits FROM accounts"))

    def handled(self, *names):
        """Return the numbers of each account's events, in the order in which they were handled."""
        numbers = {account: [] for account in self.deposits()}
        query = "SELECT subscriber, account, number FROM handled ORDER BY id"
        for name, account, number in rows(self._engine, query):
            if name in names:
                numbers[account].append(number)
        return numbers

    def all_events(self):
        return {account: list(range(1, last + 1)) for account, last in self.deposits().items()}

    def _start(self, target, *arguments):
        process = self._context.Process(target=target, args=(self._url, *arguments))
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process


def _exit_code(process):
    process.join(_PATIENCE_SECONDS)
    return process.exitcode


def _stop(process):
    if process is not None:
        process.terminate()
        assert _exit_code(process) == 0


def _includes(handled, deposits):
    return all(len(handled[account]) >= last for account, last in deposits.items())


@pytest.fixture
def service(tmp_path):
    with own_database("postgresql", tmp_path) as url, contextlib.ExitStack() as stack:
        yield Service(url, stack)


def test_a_new_subscriber(service):
    service.deploy(["ledger"])

    when_added = service.deploy(["ledger", "mail"])
    service.deploy(["ledger"])
    service.deploy(["ledger", "mail"])

    service.drain("ledger", "mail")
    events = service.all_events()
    assert service.handled("ledger") == events
    for account, numbers in service.handled("mail").items():
        assert numbers[0] <= when_added[account] + 1
        assert numbers == events[account][numbers[0] - 1 :]


def test_a_renamed_subscriber(service):
    service.deploy(["ledger"])
    assert service.run(["books"], "doctor --deploy") == 1  # without the command
    service.succeed(["books"], "subscribers rename ledger books --dry-run")

    for old, new in [("ledger", "books"), ("books", "ledger"), ("ledger", "books")]:
        service.stop()
        service.skip_waiting(old)
        service.succeed([new], f"subscribers rename {old} {new} --yes")
        service.deploy([new])

    service.drain("books")
    assert service.handled("ledger", "books") == service.all_events()


def test_a_removed_subscriber(service):
    service.deploy(["ledger", "mail"])

    service.deploy(["ledger"])
    when_restored = service.deploy(["ledger", "mail"])
    eventually(lambda: _includes(service.handled("mail"), when_restored), seconds=_PATIENCE_SECONDS)
    service.deploy(["ledger"])
    service.skip_waiting("mail")
    service.succeed(["ledger"], "subscribers remove mail --yes")

    service.drain("ledger", "mail")
    events = service.all_events()
    assert service.handled("ledger") == events
    for account, numbers in service.handled("mail").items():
        assert numbers == events[account][: len(numbers)]
