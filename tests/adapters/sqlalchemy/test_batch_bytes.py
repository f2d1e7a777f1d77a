"""The byte limit of a batch, on each database."""

import tracemalloc

import attrs
import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.testing.faults import ScriptedPublisher
from tests import databases
from tests.unit.application.outbox.builders import a_message


@pytest.fixture(params=databases.EVERY_DATABASE)
def store(request, tmp_path):
    make = getattr(databases, f"{request.param}_engine")
    with databases.outbox_database(make(tmp_path) if request.param == "sqlite" else make()) as one:
        yield one.store()


def sized(size):
    return attrs.evolve(a_message(), payload=f'"{"é" * (size // 2 - 1)}"'.encode())


def relay_over(store):
    config = OutboxRelayConfig(batch_bytes=200_000)
    return OutboxRelay(store=store, publisher=ScriptedPublisher(), config=config)


def test_a_batch_ends_with_the_message_that_reaches_the_limit(store):
    messages = [sized(size) for size in (100_000, 10, 100_000, 300_000, 10)]
    store.store(messages)
    relay = relay_over(store)

    rounds = [relay.run_once() for _ in range(3)]

    assert [(one.sent, one.full) for one in rounds] == [(3, True), (1, True), (1, False)]
    assert relay.publisher.delivered == messages


def test_a_large_message_does_not_shorten_the_next_batch(store):
    store.store([sized(300_000), *(sized(10) for _ in range(9))])
    relay = relay_over(store)

    assert [relay.run_once().sent for _ in range(2)] == [1, 9]


def test_payloads_beyond_the_limit_are_not_loaded(store):
    store.store([sized(100_000) for _ in range(80)])
    relay = relay_over(store)

    tracemalloc.start()
    try:
        assert relay.run_once().sent == 2
        assert tracemalloc.get_traced_memory()[1] < 3_000_000
    finally:
        tracemalloc.stop()
