"""What an event manager can learn while the relay or the eager publisher calls it."""

import datetime as dt

import pytest

from pragmatic_ddd.application.message_context import current_attempt
from pragmatic_ddd.application.outbox import EagerOutboxPublisher, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.application.outbox.sending.send_context import current_send
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, fails
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.support.outbox_builders import a_message

CONFIG = OutboxRelayConfig(lease=dt.timedelta(seconds=90), grace=dt.timedelta(seconds=40))
PAID = a_message("paid", of="o1")


class Internals:
    def claim_single(self, _stored, **_options):
        return None

    def claim_jobs(self, _names, **_options):
        return []

    def has_sendable(self, _ids):
        return False

    def latest_topics(self, broker):
        return [f"orders on {broker}"]


class StoreWithReceipts(InMemoryOutboxStore):
    internals = Internals()


class PipelinedPublisher(ScriptedPublisher):
    def publish_many(self, messages):
        return [self.publish_stored(message) for message in messages]


class RunPublisher(ScriptedPublisher):
    publishes_runs = True

    def publish_runs(self, runs):
        return [[self.publish_stored(message) for message in run] for run in runs]


def stopped_clock():
    return 0.0


def observe_next_send(publisher, read):
    """Return a list that receives the result of ``read`` during the next send."""
    observed = []

    def step(_message, confirm):
        observed.append(read())
        return confirm()

    publisher.next(step)
    return observed


def topics_and_lease():
    context = current_send.get()
    return context.latest_topics("kafka"), context.lease_seconds()


@pytest.mark.parametrize("kind", [ScriptedPublisher, PipelinedPublisher, RunPublisher])
def test_a_send_of_the_relay_knows_the_latest_topics_and_the_remaining_lease(kind):
    store = StoreWithReceipts(monotonic=stopped_clock)
    store.store([PAID])
    publisher = kind()
    observed = observe_next_send(publisher, topics_and_lease)

    OutboxRelay(store=store, publisher=publisher, config=CONFIG, monotonic=stopped_clock).run_once()

    assert observed == [(["orders on kafka"], 90)]


def test_an_eager_send_knows_the_latest_topics_and_the_remaining_grace_period():
    store = StoreWithReceipts(monotonic=stopped_clock)
    publisher = ScriptedPublisher()
    observed = observe_next_send(publisher, topics_and_lease)

    with EagerOutboxPublisher(
        store=store, publisher=publisher, config=CONFIG, monotonic=stopped_clock
    ) as eager:
        reservation = eager.reserve(1)
        eager.announce(store.store([PAID], reservation=reservation), reservation)
        assert eager.wait_until_idle(dt.timedelta(seconds=30))

    assert observed == [(["orders on kafka"], 40)]


def test_a_subscriber_in_the_process_sees_a_retry_as_its_second_attempt():
    clock = SettableClock()
    store = InMemoryOutboxStore(clock)
    store.store([PAID])
    publisher = ScriptedPublisher()
    publisher.next(fails())
    observed = observe_next_send(publisher, lambda: current_attempt.get().attempt)
    relay = OutboxRelay(store=store, publisher=publisher, config=CONFIG)

    relay.run_once()
    clock.advance(CONFIG.backoff_cap)
    relay.run_once()

    assert observed == [2]
