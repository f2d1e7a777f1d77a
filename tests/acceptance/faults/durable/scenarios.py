"""The faults. Each scenario leaves a worker running, for ``Run.finish``."""

import contextlib
import functools
import signal
import sqlite3
import time
from collections.abc import Callable, Iterator

from pragmatic_ddd.errors import SubscriptionError
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.durable.bulks import bulks
from tests.acceptance.faults.durable.run import Run
from tests.acceptance.faults.durable.shop import TABLES
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.durable.worker import ADDED, FAILING, LEASE_SECONDS, POISON
from tests.acceptance.faults.failpoints import Trap
from tests.support.brokers.catalogue import broker

_KILL_POINTS = (
    *("before_store_commit", "after_store_commit", "before_ack", "after_claim"),
    *("in_single", "before_single_commit", "after_single_commit"),
    *("in_batch", "before_batch_commit", "after_batch_commit", "before_release"),
)
_SENDER_POINTS = ("after_confirmation", "before_store_commit", "after_store_commit")
# So that another sender soon takes over the rows of a killed one. They fit Redis only.
_SHORT_LEASE = {"outbox.lease": "7s", "outbox.grace": "7s", "redis.send-timeout": "1s"}
_SUSPEND_POINTS = ("before_store_commit", "before_single", "in_single")
# Longer than the lease, a subscriber's retries, the broker's retries and SQLite's busy timeout.
_OUTAGE_SECONDS = 8


def _kill(point: str, run: Run) -> None:
    _write_until_killed(run, run.start(trap=Trap(point=point, nth=2)), point)
    run.start()


def _kill_sender(point: str, run: Run) -> None:
    """The relay dies between the broker's confirmation and the end of its own transaction."""
    run.stop(run.sender)
    victim = run.start(roles="relay", trap=Trap(point=point), settings=_SHORT_LEASE)
    run.start()
    _write_until_killed(run, victim, point)
    run.start(roles="relay")


def _outage_of_sender(run: Run) -> None:
    """The relay loses its database for longer than its lease, after the broker's confirmation."""
    run.stop(run.sender)
    run.start(roles="relay", is_gated=True, settings=_SHORT_LEASE)
    run.start()
    with contextlib.ExitStack() as outage:
        with run.holding("after_confirmation"):
            outage.enter_context(_unreachable_database(run))
        time.sleep(_OUTAGE_SECONDS)


def _poison(run: Run) -> None:
    run.dead_letters.add(POISON)
    workers = [run.start(has_poison=True)]
    run.write(4)

    def is_dead_lettered() -> bool:
        if workers[-1].has_ended():
            workers.append(run.start(has_poison=True))
        return any(
            (delivery.subscriber, int(delivery.aggregate_id)) == POISON[:2]
            for delivery in run.failed()
        )

    run.wait(is_dead_lettered, "the poison event to be dead-lettered")


def _suspend(point: str, run: Run) -> None:
    """Only the queues of open handler transactions may wait; on SQLite, any lock blocks all."""
    victim = run.start(trap=Trap(point=point, nth=2, signal=signal.SIGSTOP))
    _write_until(run, victim.has_stopped, point)
    if _is_write_locked(run):
        time.sleep(2 * LEASE_SECONDS)
        victim.send(signal.SIGCONT)
        run.start()
    else:
        run.start()
        run.write()
        names = (path.name.split("-") for path in run.folder.glob("open-*"))
        run.drain(waiting=[Call(name, int(order), 1) for _, name, order in names])
        victim.send(signal.SIGCONT)
    run.write(1)
    run.stop(victim)  # its stale handlers end before the verdict


def _rebalance(run: Run) -> None:
    """A second member joins while the first has unstored messages; then the first leaves."""
    first = run.start()
    run.write()
    with run.holding("before_store"):
        run.start()
        run.write()
        time.sleep(LEASE_SECONDS)
    run.write()
    run.stop(first)


def _outage(run: Run) -> None:
    """The database fails while a handler runs and received messages are not yet stored."""
    over = run.worker.broker
    run.start(is_gated=True, settings=broker(over).one_attempt if over else {})
    is_sqlite = run.engine.name == "sqlite"
    with contextlib.ExitStack() as outage:
        with (
            run.holding("before_single" if is_sqlite else "in_single"),
            run.holding("before_store"),
        ):
            outage.enter_context(_unreachable_database(run))
        time.sleep(_OUTAGE_SECONDS)
    run.drain()
    for delivery in run.deliveries(TABLES.deliveries.c.attempts > 0):
        if (delivery.subscriber, int(delivery.aggregate_id)) != FAILING[:2]:
            run.problems.append(
                f"the outage used an attempt of {delivery.subscriber}: {delivery.last_error}"
            )


def _deploy(run: Run) -> None:
    """The new release starts, is rolled back, runs with the old one, and then replaces it."""
    run.subscribers.add("retired")
    old = run.start(release="old")
    run.write()
    run.drain()
    run.stop(run.start(release="new"))
    run.subscribers.update(ADDED)
    run.write()
    run.drain(absent=ADDED)
    run.start(release="new")
    run.subscribers.remove("retired")
    run.write()
    run.stop(old)
    run.write()
    run.drain()

    def is_removed() -> bool:
        try:
            run.operations("retired").remove()
        except SubscriptionError:  # for 30 s after the old release's last heartbeat
            return False
        return True

    run.wait(is_removed, "the removal of the subscriber")


def _write_until(run: Run, is_reached: Callable[[], bool], point: str) -> None:
    """Commit once to the service's database, whose write lock a suspended process may hold."""
    run.write(3)
    if run.worker.broker is not None:  # the consumer may have stored them all in one batch
        run.wait(lambda: is_reached() or run.deliveries(), "the first deliveries")
        run.write(1)
    run.wait(is_reached, f"the failpoint {point}")


def _write_until_killed(run: Run, victim: Child, point: str) -> None:
    _write_until(run, victim.has_ended, point)
    if victim.status != -signal.SIGKILL:
        raise RuntimeError(f"expected SIGKILL at {point}, got the exit code {victim.status}")
    run.write(1)


@contextlib.contextmanager
def _unreachable_database(run: Run) -> Iterator[None]:
    """Cut off the gated process, or lock SQLite."""
    if run.engine.name == "sqlite":
        with _write_lock(run, run.patience):
            yield
        return
    (run.folder / "outage").touch()
    try:
        run.wait((run.folder / "held-outage").exists, "the gate to shut")
        yield
    finally:
        (run.folder / "outage").unlink()


@contextlib.contextmanager
def _write_lock(run: Run, timeout: float, mode: str = "IMMEDIATE") -> Iterator[None]:
    with contextlib.closing(sqlite3.connect(str(run.engine.url.database), timeout)) as connection:
        connection.execute(f"BEGIN {mode}")
        yield


def _is_write_locked(run: Run) -> bool:
    if run.engine.name != "sqlite":
        return False
    try:
        # Without WAL, a suspended reader blocks every commit too.
        with _write_lock(run, 1, "EXCLUSIVE"):
            return False
    except sqlite3.OperationalError:
        return True


WAL_SCENARIO = "kill_in_wal_mode"
SCENARIOS: dict[str, Callable[[Run], None]] = {
    "deploy": _deploy,
    "poison": _poison,
    "outage": _outage,
    **{f"suspend_{point}": functools.partial(_suspend, point) for point in _SUSPEND_POINTS},
    "rebalance": _rebalance,
    **{f"kill_{point}": functools.partial(_kill, point) for point in _KILL_POINTS},
    **{f"sender_kill_{point}": functools.partial(_kill_sender, point) for point in _SENDER_POINTS},
    "sender_outage": _outage_of_sender,
    "bulks": bulks,
    WAL_SCENARIO: functools.partial(_kill, "before_single_commit"),
}
