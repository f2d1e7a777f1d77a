"""The consumer_groups part of the run."""

import functools
import signal
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.consumer_groups.processes import (
    AGGREGATES,
    GROUPS,
    JOURNAL,
    METADATA,
    OUTBOX,
    Processes,
    aggregate_of,
)
from tests.acceptance.faults.figures import Figures
from tests.acceptance.tally import Arrival, tally
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.services.service import Service
from tests.support.databases import own_database
from tests.support.waiting import wait_for

# The freeze outlasts a consumer's trust in its locks (30 s) and, in a full run, also the locks
# themselves (60 s) and the broker's entry in the routes (120 s).
_QUICK_OUTAGE_SECONDS = {"stop": 3, "kill": 3, "freeze": 35}
_FULL_OUTAGE_SECONDS = {"stop": 40, "kill": 70, "freeze": 140}
# Below the lifetime of a lock, because no consumer crashes and so none should wait for an expiry.
_DEADLINE_SECONDS = 50
_LIVE_DELAY_LIMIT_SECONDS = 8  # below the timeout of one request to the frozen broker
_POLL_SECONDS = 1

_ALL_AGGREGATES = frozenset(map(aggregate_of, range(AGGREGATES)))
_ON_BROKER_B = frozenset(
    aggregate
    for aggregate in _ALL_AGGREGATES
    if jump_consistent_hash(java_hash_code(aggregate), 2 * QUEUES_PER_BROKER) >= QUEUES_PER_BROKER
)


@attrs.frozen
class _Topic:
    """``live_aggregates`` are those on the broker that stays up."""

    name: str
    brokers: Sequence[str]
    members: int
    live_aggregates: Collection[str]


_TOPICS = (
    _Topic("single", ["broker-a"], members=2, live_aggregates=()),
    # With two members, neither would read from both brokers.
    _Topic("pair", ["broker-a", "broker-b"], members=3, live_aggregates=_ON_BROKER_B),
)


def run(*, quick: bool, folder: Path) -> dict[str, Any]:
    """Stop, kill and freeze broker-a while a hand-wired and a durable group consume each topic.

    Args:
        quick: Whether the outages are short.
        folder: For the cluster and the logs.

    Returns:
        The figures of each group.
    """
    outages = _QUICK_OUTAGE_SECONDS if quick else _FULL_OUTAGE_SECONDS
    with disposable_cluster(folder) as cluster, ExitStack() as stack:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")
        groups: list[_Group] = []
        for topic in _TOPICS:
            cluster.create_topic(topic.name, *topic.brokers, pinned=len(topic.brokers) > 1)
            groups += _start_processes(topic, cluster.name_server.address, folder, stack)
        _wait(groups, _Group.uses_all_members, "every member to consume")
        for fault, seconds in outages.items():
            with _outage(cluster.brokers["broker-a"], fault):
                time.sleep(seconds)
                _wait(groups, _Group.has_live_events, f"broker-b's events during the {fault}")
            _wait_for_recovery(groups, fault)
        for topic in _TOPICS:
            (folder / f"{topic.name}.stop").touch()
        wait_for(lambda: not any(folder.glob("*.stop")), _DEADLINE_SECONDS, "the last commits")
        _wait(groups, _Group.has_all_events, "the last events")
        return {f"{group.topic.name}_{group.name}": group.finish() for group in groups}


@attrs.frozen(eq=False)
class _Group:
    """A consumer group. Its conditions take the number of events committed before the wait."""

    topic: _Topic
    name: str
    engine: sa.Engine
    members: Sequence[Child]
    figures: Figures

    def committed(self) -> int:
        with self.engine.connect() as connection:
            return connection.execute(sa.select(sa.func.count()).select_from(OUTBOX)).scalar_one()

    def has_all_events(self, committed: int) -> bool:
        return not self._missing(committed)

    def has_live_events(self, committed: int) -> bool:
        delayed_aggregates = set(map(aggregate_of, self._missing(committed)))
        return delayed_aggregates.isdisjoint(self.topic.live_aggregates)

    def uses_all_members(self, committed: int) -> bool:
        if self.name == "durable":  # any process may handle an event that another has stored
            return self.has_all_events(committed)
        active = {row.member for row in self._journal() if row.number >= committed}
        return len(active) == len(self.members)

    def finish(self) -> dict[str, Any]:
        for member in self.members:
            if member.has_ended() or member.end(_DEADLINE_SECONDS):
                self.figures.complain(f"{member.name} exited unexpectedly with {member.status}")
        journal = self._journal()
        committed = self.committed()
        counts = tally(_arrival(row.number) for row in journal)
        self.figures.update(
            events=committed,
            lost=len(self._missing(committed)),
            overtaken=counts.overtaken,
            duplicates=counts.duplicates,
        )
        if self.name == "durable":
            self.figures.expect("duplicates", 0)
        first_delays = {
            row.number: row.delay_seconds
            for row in reversed(journal)
            if aggregate_of(row.number) in self.topic.live_aggregates
        }
        if first_delays:
            self.figures["live_delay_max_s"] = round(max(first_delays.values()), 1)
            self.figures.expect_at_most("live_delay_max_s", _LIVE_DELAY_LIMIT_SECONDS)
        return dict(self.figures)

    def _missing(self, committed: int) -> set[int]:
        return set(range(committed)) - {row.number for row in self._journal()}

    def _journal(self) -> Sequence[sa.Row[Any]]:
        query = sa.select(JOURNAL).filter_by(consumer_group=self.name).order_by(JOURNAL.c.id)
        with self.engine.connect() as connection:
            return connection.execute(query).all()


def _arrival(number: int) -> Arrival:
    aggregate = aggregate_of(number)
    return Arrival(event_id=str(number), aggregate_id=aggregate, version=number, index=0, kind="")


def _start_processes(
    topic: _Topic, name_server: str, folder: Path, stack: ExitStack
) -> list[_Group]:
    def start(role: str, main: Callable[..., None], *arguments: object) -> Child:
        name = f"{topic.name}-{role}"
        child = Child.start(name, functools.partial(main, *arguments), log=folder / f"{name}.log")
        stack.callback(child.wait, _DEADLINE_SECONDS)
        stack.callback(child.send, signal.SIGKILL)
        return child

    database_url = stack.enter_context(own_database("postgresql", folder))
    engine = sa.create_engine(database_url)
    stack.callback(engine.dispose)
    METADATA.create_all(engine)
    engine.dispose()  # the children must not inherit a connection
    processes = Processes(database_url=database_url, name_server=name_server, topic=topic.name)
    groups = []
    for group in GROUPS:
        ready_files = [
            folder / f"{topic.name}-{group}-{member}.ready" for member in range(topic.members)
        ]
        members = [
            start(f"{group}-{member}", processes.consume, group, member, ready_file)
            for member, ready_file in enumerate(ready_files)
        ]
        for ready_file in ready_files:  # a new group need not receive earlier events
            wait_for(ready_file.exists, _DEADLINE_SECONDS, str(ready_file))
        groups.append(_Group(topic, group, engine, members, Figures(f"{topic.name} {group}")))
    start("publisher", processes.publish, folder / f"{topic.name}.stop")
    return groups


@contextmanager
def _outage(broker: Service, fault: str) -> Iterator[None]:
    if fault == "freeze":
        with broker.frozen():
            yield
    else:
        {"stop": broker.stop, "kill": broker.kill}[fault]()
        yield
        broker.start()


def _wait_for_recovery(groups: Sequence[_Group], fault: str) -> None:
    recoveries = _wait(groups, _Group.has_all_events, f"the backlog after the {fault}")
    for group, seconds in recoveries.items():
        group.figures[f"after_{fault}_s"] = round(seconds, 1)
    _wait(groups, _Group.uses_all_members, f"every member to consume after the {fault}")


def _wait(
    groups: Sequence[_Group], condition: Callable[[_Group, int], bool], what: str
) -> dict[_Group, float]:
    """Return the seconds that each group took. A timeout becomes one of the group's problems."""
    started = time.monotonic()
    waiting = {group: group.committed() for group in groups}
    seconds = {}
    while waiting and time.monotonic() < started + _DEADLINE_SECONDS:
        time.sleep(_POLL_SECONDS)
        for group, committed in list(waiting.items()):
            if condition(group, committed):
                seconds[group] = time.monotonic() - started
                del waiting[group]
    for group in waiting:
        group.figures.complain(f"waited {_DEADLINE_SECONDS} s for {what}")
    return seconds
