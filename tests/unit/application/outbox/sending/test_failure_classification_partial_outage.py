"""One broker of several is down: its aggregates wait, and the others continue."""

import pytest

from pragmatic_ddd.application.outbox import BrokerHealth, OutboxRelay
from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd.testing.faults import ScriptedPublisher, unavailable
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.support.outbox_builders import a_message, seconds, sent_by


def one_broker_is_down(message, confirm):
    if message.aggregate_id.startswith("down"):
        raise PartitionUnavailableError(message.message_id, "orders", "broker-b is down")
    return confirm()


@pytest.fixture
def relay():
    clock = SettableClock()
    return OutboxRelay(
        store=InMemoryOutboxStore(clock),
        publisher=ScriptedPublisher(),
        health=BrokerHealth(lambda: clock.now().timestamp()),
    )


def test_affected_aggregates_use_no_attempts_and_delay_no_others(relay, caplog):
    store = relay.store
    store.store([a_message(f"{n}.{v}", of=f"down{n}") for n in range(5) for v in (1, 2)])
    with relay.publisher.always(one_broker_is_down):
        for _ in range(15):
            store.store([a_message(of=f"up{n}") for n in range(5)])
            done = relay.run_once()
            assert (done.sent, done.failed) == (5, 5)
            store.clock.advance(seconds(30))
    assert store.find("0.1").attempts == 0
    assert len(caplog.records) == caplog.text.count("partial outage") == 15

    while relay.run_once().claimed:
        pass

    assert [name for name in sent_by(relay.publisher) if name[0] == "0"] == ["0.1", "0.2"]


def test_batches_return_to_full_size_when_only_one_broker_recovers(relay):
    relay.store.store([a_message(of=f"{side}{n}") for n in range(300) for side in ("down", "up")])
    relay.publisher.next(unavailable())
    relay.run_once()
    relay.store.clock.advance(seconds(30))

    with relay.publisher.always(one_broker_is_down):
        assert max(relay.run_once().claimed for _ in range(12)) == relay.config.batch_size
