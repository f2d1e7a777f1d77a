"""The size of a handler's batches after one of them has timed out."""

import pytest

from pragmatic_ddd.application.durable.batch_limit import BatchLimit


def test_the_size_grows_only_as_far_as_a_fast_batch_has_shown_to_be_safe(simulation):
    limit = BatchLimit(100)
    limit.record_timeout(19)
    simulation.run(60)

    limit.record_success(10, share_of_timeout=0.6)
    assert limit.size == 10
    limit.record_success(3, share_of_timeout=0.1)
    assert limit.size == 10
    limit.record_success(10, share_of_timeout=0.1)
    assert limit.size == 20


def test_the_size_recovers_although_even_a_single_event_is_slow(simulation):
    limit = BatchLimit(100)
    limit.record_timeout(2)
    simulation.run(900)

    limit.record_success(1, share_of_timeout=0.6)

    assert limit.size == 2


@pytest.mark.parametrize(
    ("seconds_later", "share", "size"), [(59, 0.1, 3), (60, 0.1, 5), (899, 0.4, 3), (900, 0.4, 5)]
)
def test_the_declared_size_returns_only_after_a_hold(simulation, seconds_later, share, size):
    limit = BatchLimit(5)
    limit.record_timeout(5)
    simulation.run(seconds_later)

    limit.record_success(3, share)

    assert limit.size == size


def test_a_late_timeout_of_a_larger_batch_does_not_raise_the_size():
    limit = BatchLimit(100)
    limit.record_timeout(10)

    limit.record_timeout(100)

    assert limit.size == 5
