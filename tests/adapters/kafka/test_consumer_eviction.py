"""Members that are killed, suspended or slow."""

import datetime as dt
import logging
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import attrs
import pytest

from pragmatic_ddd_kafka import KafkaEventManager
from tests.adapters.kafka.stage import Stage
from tests.services.process import freeze
from tests.services.service import Service
from tests.support.script import ROOT, child_environment, command_for, needs_proc
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import Topics, an_event_manager, eventually

pytestmark = [pytest.mark.service("kafka"), pytest.mark.timeout(120)]

# As short as a busy machine allows: these tests wait until they are over.
SESSION = dt.timedelta(seconds=2)
AGGREGATES = [f"order-{number}" for number in range(12)]


@attrs.define(eq=False)
class Member:
    """A member in a process of its own, and what it says."""

    process: subprocess.Popen[str]
    lines: list[str] = attrs.field(factory=list, init=False)

    def listen(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line.rstrip())

    def done(self) -> list[tuple[str, int]]:
        """Return what it has handled, in order."""
        words = [line.split() for line in list(self.lines)]
        return [(fields[1], int(fields[2])) for fields in words if fields[:1] == ["done"]]

    def wait_for(self, count: int) -> None:
        eventually(lambda: len(self.done()) >= count, lambda: self.lines[-10:])


@contextmanager
def a_member(stage: Stage) -> Iterator[Member]:
    program = "tests.adapters.kafka.programs.consumer_eviction:member"
    process = subprocess.Popen(
        command_for(program, stage.topic, stage.group, stage.topics.servers, SESSION),
        cwd=ROOT,
        env=child_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    member = Member(process)
    listening = threading.Thread(target=member.listen)
    listening.start()
    try:
        yield member
    finally:
        process.send_signal(signal.SIGCONT)
        process.kill()
        listening.join(20)
        process.communicate(timeout=20)


@pytest.fixture
def topics(own_broker: Service) -> Topics:
    return Topics(own_broker.url)


@pytest.fixture
def events(own_broker: Service, topic: str) -> Iterator[KafkaEventManager]:
    with an_event_manager(topic, bootstrap_servers=own_broker.url) as manager:
        yield manager


@pytest.fixture
def stage(topics: Topics, topic: str, group: str, events: KafkaEventManager) -> Iterator[Stage]:
    settings = {"bootstrap_servers": topics.servers, "session_timeout": SESSION}
    with ExitStack() as members:
        yield Stage(topics, topic, group, events, members, settings)


def numbers_of(calls: list[tuple[str, int]], aggregate_id: str) -> list[int]:
    return [number for of, number in calls if of == aggregate_id]


def ours(stage: Stage) -> list[tuple[str, int]]:
    return [call[1:] for call in list(stage.recorded.calls)]


def test_uncommitted_events_of_a_killed_member_are_redelivered_in_order(stage: Stage) -> None:
    with a_member(stage) as member:
        stage.publish(AGGREGATES, range(20))
        member.wait_for(20)
        stage.join()
        eventually(lambda: stage.recorded.calls)

        member.process.kill()

        everything = {(of, number) for of in AGGREGATES for number in range(20)}
        eventually(
            lambda: {*member.done(), *ours(stage)} >= everything,
            lambda: len(stage.recorded.calls),
        )
        calls = member.done() + ours(stage)
    for of in AGGREGATES:
        assert list(dict.fromkeys(numbers_of(calls, of))) == list(range(20))


@needs_proc
def test_suspended_member_drops_its_buffered_records(stage: Stage) -> None:
    with a_member(stage) as member:
        stage.publish(AGGREGATES, range(20))
        member.wait_for(20)
        freeze(member.process.pid)
        before = len(member.done())

        stage.join()
        stage.publish(AGGREGATES, range(20, 30))
        everything = {(of, number) for of in AGGREGATES for number in range(30)}
        eventually(lambda: {*member.done(), *ours(stage)} >= everything)
        handled = set(ours(stage))
        calls = member.done() + ours(stage)
        member.process.send_signal(signal.SIGCONT)
        eventually(lambda: "has lost" in "".join(member.lines), lambda: member.lines[-10:])
        eventually(lambda: "".join(member.lines[before:]).count("was assigned"))

        stage.publish(AGGREGATES, range(30, 40))
        more = {(of, number) for of in AGGREGATES for number in range(30, 40)}
        eventually(lambda: {*member.done(), *ours(stage)} >= more)
        late = member.done()[before:]
    for of in AGGREGATES:
        assert list(dict.fromkeys(numbers_of(calls, of))) == list(range(30))
    # What it had in hand, and what it took before it heard that it was out.
    assert len([call for call in late if call in handled]) <= 3


def test_handler_that_outlasts_max_poll_interval_runs_once(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    def slow_first(event: OrderPaid) -> None:
        time.sleep(SESSION.total_seconds() * 1.75 if event.total == 0 else 0)

    stage.join("a", slow_first, max_poll_interval=SESSION)
    stage.publish(["order-1"], range(2))

    stage.recorded.wait_for(2)
    assert stage.recorded.numbers()["order-1"] == [0, 1]
    assert "has lost" not in caplog.text


def test_backoff_blocks_no_other_partition_and_causes_no_rebalance(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """The backoff is longer than max.poll.interval.ms."""
    failing, well, _ = stage.one_of_each_partition()
    tries: list[float] = []

    def fail_once(event: OrderPaid) -> None:
        if event.aggregate_id == failing and event.total == 0:
            tries.append(time.monotonic())
            if len(tries) == 1:
                raise ValueError("not yet")

    with caplog.at_level(logging.INFO):
        stage.join(
            "a",
            fail_once,
            max_poll_interval=SESSION,
            retry_backoff_base=SESSION * 1.5,
            retry_backoff_cap=SESSION * 1.5,
        )
        stage.publish([failing, well], range(5))
        eventually(lambda: len(stage.recorded.numbers()[well]) == 5)
        assert stage.recorded.numbers()[failing] == []
        stage.publish([well], range(5, 10))
        eventually(lambda: len(stage.recorded.numbers()[well]) == 10)
        stage.recorded.wait_for(15)

    assert tries[1] - tries[0] >= 3
    assert stage.recorded.numbers()[failing] == [0, 1, 2, 3, 4]
    assert "has lost" not in caplog.text
    assert "max-poll-interval" not in caplog.text
