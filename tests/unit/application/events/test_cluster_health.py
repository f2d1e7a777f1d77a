"""Distinguishing one unavailable broker from a bad message and from a full outage."""

import pytest

from pragmatic_ddd.application.events.cluster_health import ClusterHealth


@pytest.fixture
def health():
    health = ClusterHealth(monotonic=lambda: 0.0)
    health.add(["a", "b"])
    return health


def test_a_broker_that_confirms_nothing_is_a_partial_outage(health):
    for _ in range(3):
        assert health.record_failure("a", "orders")
        health.record_confirmation("b")


def test_repeated_failures_between_confirmations_are_not_an_outage(health):
    health.record_failure("a", "orders")
    for _ in range(3):
        health.record_confirmation("a")
        assert not health.record_failure("a", "orders")
        assert health.allows_send("a", "orders")


def test_the_failure_of_every_broker_is_not_a_partial_outage(health):
    health.record_failure("a", "orders")

    assert not health.record_failure("b", "orders")
    assert not health.record_failure("a", "orders")
    assert health.allows_send("a", "orders")


def test_an_unavailable_broker_gets_one_probe_per_second_until_it_confirms(health):
    health.record_failure("a", "orders")
    health.record_failure("a", "orders")
    assert not health.allows_send("a", "orders")
    assert health.allows_send("a", "payments")
    assert health.allows_send("b", "orders")

    health.monotonic = lambda: 1.0
    assert [health.allows_send("a", "orders") for _ in range(2)] == [True, False]

    health.record_confirmation("a")
    assert health.allows_send("a", "orders")
