"""The size of a handler's batches after one of them has timed out."""

from pragmatic_ddd.application.durable import batch_limit
from pragmatic_ddd.application.durable.batch_limit import BatchLimit


def test_the_size_grows_only_as_far_as_a_fast_batch_has_shown_to_be_safe(monkeypatch):
    monkeypatch.setattr(batch_limit, "_HOLD_SECONDS", 0)
    limit = BatchLimit(100)
    limit.record_timeout(19)

    limit.record_success(10, share_of_timeout=0.6)
    assert limit.size == 10
    limit.record_success(3, share_of_timeout=0.1)
    assert limit.size == 10
    limit.record_success(10, share_of_timeout=0.1)
    assert limit.size == 20


def test_the_size_recovers_although_even_a_single_event_is_slow(monkeypatch):
    monkeypatch.setattr(batch_limit, "_HOLD_SECONDS", 0)
    monkeypatch.setattr(batch_limit, "_SLOW_HOLD_SECONDS", 0)
    limit = BatchLimit(100)
    limit.record_timeout(2)

    limit.record_success(1, share_of_timeout=0.6)

    assert limit.size == 2
