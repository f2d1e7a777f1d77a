"""A consumer group on a disposable cluster, its traffic, and a journal of what it has handled."""

import datetime as dt
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import pytest

from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from tests.adapters.rocketmq.earlier_events import queues
from tests.adapters.rocketmq.letters import ids
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager, unique
from tests.support.waiting import holds

MARKS = [pytest.mark.slow, pytest.mark.service("rocketmq"), pytest.mark.timeout(900)]

# Less than the 60 s after which a lock expires, so that a missing unlock fails a test.
_DEADLINE_SECONDS = 45
_ROUND_SECONDS = 0.2


def wait_for(condition, description, seconds=_DEADLINE_SECONDS):
    """Return the seconds until the condition held."""
    started_at = time.monotonic()
    assert holds(condition, dt.timedelta(seconds=seconds)), f"timed out waiting for {description}"
    return round(time.monotonic() - started_at, 1)


@contextmanager
def repeating(action):
    """Repeat an action in the background, and raise its error on exit."""
    is_stopped = threading.Event()

    def repeat():
        while not is_stopped.wait(_ROUND_SECONDS):
            action()

    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(repeat)
        try:
            yield
        finally:
            is_stopped.set()
            future.result()


class Handled(NamedTuple):
    member: str
    aggregate: str
    number: int


class Group(ExitStack):
    """Has a topic with one aggregate per queue. A round is the next event of every aggregate."""

    def __init__(self, cluster, *, prefix="", pinned=True, **settings):
        super().__init__()
        self.cluster = cluster
        self.name = unique(f"{prefix}warehouse")
        self.topic = unique(f"{prefix}events")
        self.settings = {
            "name_server": cluster.name_server.address,
            "send_msg_timeout": dt.timedelta(seconds=20),
            **settings,
        }
        self.aggregates = _aggregate_per_queue(QUEUES_PER_BROKER * len(cluster.brokers))
        # One file gives the order of handlers across processes.
        self.journal_file = cluster.folder / f"{self.name}.journal"
        self.clear_journal()
        self.rounds = 0
        self._publisher = None
        for topic in (self.topic, f"{self.name}-dead-letter"):
            cluster.create_topic(topic, *cluster.brokers, pinned=pinned)

    @property
    def journal(self):
        complete_lines = self.journal_file.read_text().split("\n")[:-1]
        rows = map(str.split, complete_lines)
        return [Handled(member, aggregate, int(number)) for member, aggregate, number in rows]

    def clear_journal(self):
        self.journal_file.write_text("")

    def member(self, **settings):
        """Return an event manager that has no subscriber and is not started."""
        return an_event_manager(self.topic, consumer_group=self.name, **self.settings | settings)

    def join(self, name, **settings):
        member = self.member(**settings)
        member.register_subscriber("journal", OrderPaid, lambda event: self.record(name, event))
        return self.enter_context(member)

    def record(self, member, event):
        with self.journal_file.open("a") as journal:
            journal.write(f"{member} {event.aggregate_id} {event.total}\n")

    def publish(self, event):
        """Retry as an outbox would, because a restarted broker is not in the routes at once."""

        def is_confirmed():
            try:
                self._publisher.publish(event)
            except PartitionUnavailableError:
                return False
            return True

        if self._publisher is None:
            self._publisher = self.enter_context(an_event_manager(self.topic, **self.settings))
        wait_for(is_confirmed, "the broker's confirmation")

    def publish_rounds(self, count=1):
        for _ in range(count):
            for aggregate in self.aggregates:
                self.publish(OrderPaid(aggregate_id=aggregate, total=self.rounds))
            self.rounds += 1

    def wait_for_readers(self, *members, seconds=_DEADLINE_SECONDS):
        """Under traffic, wait for a new round that exactly these members share without overlap."""
        first_round = self.rounds + 1

        def is_shared():
            rounds = defaultdict(list)
            for entry in self.journal:
                if entry.number >= first_round:
                    rounds[entry.number].append(entry)
            return any(
                sorted(entry.aggregate for entry in entries) == sorted(self.aggregates)
                and {entry.member for entry in entries} == set(members)
                for entries in rounds.values()
            )

        return wait_for(is_shared, f"{members} to read all queues", seconds)

    def verify(self, first_round=0):
        """Assert that no event is lost or reordered, and return the number of duplicates."""
        expected = list(range(first_round, self.rounds))

        def numbers(aggregate):
            return [entry.number for entry in self.journal if entry.aggregate == aggregate]

        wait_for(
            lambda: all(expected[-1] in numbers(aggregate) for aggregate in self.aggregates),
            "the last round",
        )
        for aggregate in self.aggregates:
            handled = numbers(aggregate)
            assert list(dict.fromkeys(handled)) == expected, f"{aggregate}: {handled}"
        return len(self.journal) - len(expected) * len(self.aggregates)

    def wait_until_committed(self):
        all_queues = queues(self.cluster.name_server.address, self.topic)
        wait_for(
            lambda: all(
                queue.position_of(self.name) == queue.offsets().stop for queue in all_queues
            ),
            "the commits",
        )

    def hand_over(self, **settings):
        """Replace a member under traffic, and return the seconds until its successor read all."""
        first = self.join("first", **settings)
        with repeating(self.publish_rounds):
            self.wait_for_readers("first")
            second = self.join("second", **settings)
            self.wait_for_readers("first", "second")
            first.shutdown()
            seconds = self.wait_for_readers("second")
        assert second.check_health().is_ready, second.check_health()
        return seconds

    def dead_letter(self, **settings):
        """Let a subscriber fail, and wait for the dead letter and for the events behind it."""

        def handle(event):
            if event.total < 0:
                raise ValueError("negative total")
            self.record("strict", event)

        member = self.member(max_reconsume_times=0, **settings)
        member.register_subscriber("journal", OrderPaid, handle)
        with member:
            self.publish(OrderPaid(aggregate_id=self.aggregates[0], total=-1))
            self.publish_rounds()
            self.verify()
        letters = self.member().dead_letter_queue()
        wait_for(lambda: len(ids(letters)) == 1, "the dead letter")


def _aggregate_per_queue(count):
    candidates = (f"order-{number}" for number in range(200))
    by_queue = {jump_consistent_hash(java_hash_code(name), count): name for name in candidates}
    return [by_queue[queue] for queue in range(count)]
