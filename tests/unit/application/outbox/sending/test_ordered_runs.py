"""Runs: several messages of one aggregate in one call, of which the broker stores a prefix."""

import attrs
import pytest

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.background.threads import start_task
from pragmatic_ddd.application.outbox import BrokerHealth, EagerOutboxPublisher, OutboxRelay
from pragmatic_ddd.application.outbox.sending.failure_classification import ResultClassifier
from pragmatic_ddd.application.outbox.sending.ordered import strategy_for
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import OutboxStatus, PublishPath, Receipt
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd_local import CountingMetrics, InMemoryOutboxStore
from tests.support.outbox_builders import (
    DEADLINE,
    a_claim,
    a_message,
    push,
    seconds,
    send_all,
    status,
)
from tests.unit.application.outbox.sending.test_ordered_pipelined import (
    never,
    rows,
    two_aggregates,
)


class Runs:
    """Confirms up to ``limit`` messages of each run, until one has an entry in ``errors``."""

    longest_call = seconds(3)
    side_by_side = 1
    publishes_runs = True
    limit = None

    def __init__(self):
        self.errors, self.calls = {}, []

    def publish_stored(self, message):
        self.calls.append(message.message_id)
        return Receipt(message.message_id)

    def publish_runs(self, runs):
        self.calls.append([" ".join(message.message_id for message in run) for run in runs])
        return [list(self._results(run)) for run in runs]

    def _results(self, run):
        for message in run[: self.limit]:
            error = self.errors.get(message.message_id)
            if isinstance(error, KeyboardInterrupt):
                raise error
            yield error or Receipt(message.message_id)
            if error:
                return


class PipelinedRuns(Runs):
    publish_runs = Runs.publish_runs

    def publish_many(self, messages):
        self.calls.append(tuple(message.message_id for message in messages))
        return [Receipt(message.message_id) for message in messages]


@pytest.fixture(params=[Runs, PipelinedRuns])
def publisher(request):
    return request.param()


def send(publisher, claimed, *, health=None, stopped=never):
    classifier = ResultClassifier(
        health=health or BrokerHealth(),
        backoff=Backoff(base=seconds(1), cap=seconds(60)),
        max_attempts=10,
        metrics=CountingMetrics(),
        path=PublishPath.RELAY,
    )
    strategy = strategy_for(publisher, classifier, lambda: 100.0, start_task)
    return send_all(strategy, claimed, stopped=stopped)


def changed(row, **changes):
    return [
        attrs.evolve(claim, **changes) if claim.id == row else claim for claim in two_aggregates()
    ]


def test_one_call_has_all_messages_and_each_keeps_its_receipt(publisher):
    outcome = send(publisher, two_aggregates())

    assert publisher.calls == [["m1 m2 m3", "m4 m5"]]
    assert {confirmation.claimed.id: confirmation.receipt for confirmation in outcome.sent} == {
        row: f"m{row}" for row in range(1, 6)
    }
    assert outcome.is_confirmed


def test_unique_aggregates_use_publish_many_if_there_is_one():
    plain, pipelined = Runs(), PipelinedRuns()
    for publisher in (plain, pipelined):
        send(publisher, [a_claim(1, of="a"), a_claim(2, of="b")])

    assert (plain.calls, pipelined.calls) == ([["m1", "m2"]], [("m1", "m2")])


def test_the_rest_of_a_run_is_passed_again_unless_the_relay_stops(publisher):
    publisher.limit = 1

    outcome = send(publisher, two_aggregates(), stopped=lambda: len(publisher.calls) == 2)

    assert publisher.calls == [["m1 m2 m3", "m4 m5"], ["m2 m3", "m5"]]
    assert rows(outcome) == ([1, 2, 4, 5], [], [], [3])


@pytest.mark.parametrize(
    ("kind", "failed", "dead"),
    [(EventPublishError, [2], []), (EventUnconfirmedError, [2], []), (EventRejectedError, [], [2])],
)
def test_a_failure_in_the_middle_releases_only_its_successors(publisher, kind, failed, dead):
    publisher.errors["m2"] = kind("m2", "topic", "no")

    assert rows(send(publisher, two_aggregates())) == ([1, 4, 5], failed, dead, [3])
    assert len(publisher.calls) == 1


@pytest.mark.parametrize("history", [{"failures": 1}, {"attempts": 1}, {"taken_over": True}])
@pytest.mark.parametrize(("row", "first"), [(1, "m1"), (3, "m1 m2")])
def test_a_message_that_failed_before_is_sent_alone(publisher, history, row, first):
    assert send(publisher, changed(row, **history)).is_confirmed
    assert publisher.calls[0] == [first, "m4 m5"]


def test_an_exhausted_message_is_dead_lettered_after_its_predecessors_are_confirmed(publisher):
    claimed = changed(2, taken_over=True, attempts=10)

    assert rows(send(publisher, claimed)) == ([1, 4, 5], [], [2], [3])
    assert publisher.calls == [["m1", "m4 m5"]]
    publisher.errors["m1"] = EventPublishError("m1", "topic", "no")
    assert rows(send(publisher, claimed)) == ([4, 5], [1], [], [2, 3])


def test_a_run_ends_before_a_message_whose_lease_could_expire(publisher):
    assert rows(send(publisher, changed(2, deadline=103.0))) == ([1, 4, 5], [], [], [2, 3])
    assert publisher.calls == [["m1", "m4 m5"]]


def test_a_probe_is_a_single_message():
    publisher, health = Runs(), BrokerHealth()
    health.failed("m0", BrokerUnavailableError("m0", "topic", "down"))

    send(publisher, two_aggregates()[:3], health=health)

    assert publisher.calls == [["m1"], ["m2 m3"]]


@pytest.mark.parametrize(
    "returned",
    [
        None,
        [],
        [[Receipt("1")]],
        [[], []],
        [Receipt("1"), Receipt("4")],
        [[Receipt("1")] * 4, [Receipt("4")]],
        SystemExit(1),
        EventRejectedError("m2", "topic", "too large"),
        BrokerUnavailableError("m1", "topic", "down"),
    ],
)
def test_a_call_that_fails_as_a_whole_confirms_nothing_and_uses_no_attempt(publisher, returned):
    def publish_runs(_):
        if isinstance(returned, BaseException):
            raise returned
        return returned

    publisher.publish_runs = publish_runs

    outcome = send(publisher, two_aggregates())

    assert rows(outcome) == ([], [1, 4], [], [2, 3, 5])
    assert not any(failure.counted for failure in outcome.failed)


def test_a_receipt_after_a_failure_confirms_nothing(publisher):
    publisher.publish_runs = lambda _: [[Receipt("1"), None, Receipt("3")], [Receipt("4")] * 2]

    assert rows(send(publisher, two_aggregates())) == ([1, 4, 5], [2], [], [3])


def test_ctrl_c_keeps_the_confirmed_prefixes(publisher):
    publisher.limit, publisher.errors["m2"] = 1, KeyboardInterrupt()

    outcome = send(publisher, two_aggregates())

    assert rows(outcome) == ([1, 4], [], [], [2, 3, 5])
    assert outcome.interrupt is not None


def test_a_message_that_breaks_its_whole_run_is_the_only_one_to_use_attempts():
    class Breaks(Runs):
        def publish_runs(self, runs):
            if any(message.message_id == "m2" for message in runs[0]):
                return [[EventUnconfirmedError(runs[0][0].message_id, "topic", "disconnected")]]
            return super().publish_runs(runs)

    clock = SettableClock()
    store = InMemoryOutboxStore(clock)
    store.store([a_message(f"m{number}") for number in range(4)])
    relay = OutboxRelay(store=store, publisher=Breaks())

    for _ in range(6):
        relay.run_once()
        clock.advance(seconds(10))

    assert [status(store, f"m{number}") for number in range(2)] == [OutboxStatus.SENT] * 2
    assert [store.find(f"m{number}").attempts for number in (0, 1, 3)] == [0, 0, 0]
    assert store.find("m2").last_error


def test_the_relay_asks_before_each_batch_whether_runs_are_available():
    store, publisher = InMemoryOutboxStore(SettableClock()), Runs()
    publisher.publishes_runs = False
    relay = OutboxRelay(store=store, publisher=publisher)

    for names in ("ab", "cd"):
        store.store([a_message(name) for name in names])
        relay.run_once()
        publisher.publishes_runs = True

    assert publisher.calls == ["a", "b", ["c d"]]


def test_the_eager_publisher_sends_the_events_of_one_commit_as_a_run(publisher):
    store, metrics = InMemoryOutboxStore(SettableClock()), CountingMetrics()
    with EagerOutboxPublisher(store=store, publisher=publisher, metrics=metrics) as eager:
        for names in ("abc", "d"):
            push(eager, *(a_message(name) for name in names))
            assert eager.wait_until_idle(DEADLINE)

    assert publisher.calls == [["a b c"], "d"]
    assert {status(store, name) for name in "abcd"} == {OutboxStatus.SENT}


class Subclass(Runs):
    def publish_stored(self, message):
        return Runs.publish_stored(self, message)


class PipelinedSubclass(PipelinedRuns):
    def publish_many(self, messages):
        return PipelinedRuns.publish_many(self, messages)


class Wrapper:
    def __init__(self):
        self._inner = Runs()

    def __getattr__(self, name):
        return getattr(self._inner, name)


class Patched(Runs):
    def __init__(self):
        super().__init__()
        self.publish_stored = self.publish_stored


class Undecided(Runs):
    @property
    def publishes_runs(self):
        raise RuntimeError("a bug")


@pytest.mark.parametrize("kind", [Subclass, PipelinedSubclass, Wrapper, Patched, Undecided])
def test_runs_never_bypass_an_override(kind):
    publisher = kind()

    assert send(publisher, two_aggregates()).is_confirmed
    assert not any(isinstance(call, list) for call in publisher.calls)
