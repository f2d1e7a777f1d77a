"""BatchResults: writing results together, and counting those rejected by fencing."""

import logging

import pytest

from pragmatic_ddd.application.outbox.sending.results import BatchResults
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import ClaimedMessage, Delivered, FailedTry, OutboxStatus, PublishPath
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import (
    WatchedStore,
    a_message,
    failing,
    seconds,
    status,
)


@pytest.fixture
def store() -> WatchedStore:
    return WatchedStore()


@pytest.fixture
def metrics() -> CountingMetrics:
    return CountingMetrics()


def claimed(store: WatchedStore, count: int) -> list[ClaimedMessage]:
    store.store([a_message(f"m{number}", of=str(number)) for number in range(count)])
    claims = store.claim_pending(batch_size=count, lease=seconds(60))
    store.calls.clear()
    return claims


def one_of_each(store: WatchedStore) -> BatchResults:
    sent, untried, failed, dead = claimed(store, 4)
    results = BatchResults()
    results.sent.append(Delivered(claimed=sent, receipt="receipt"))
    results.untried.append(untried)
    results.failed.append(FailedTry(claimed=failed, error="no", retry_in=seconds(5)))
    results.dead.append(FailedTry(claimed=dead, error="never"))
    return results


def test_every_outcome_is_written_with_one_call_each(
    store: WatchedStore, metrics: CountingMetrics
) -> None:
    results = one_of_each(store)
    assert len(results) == 4

    results.write(store, metrics, PublishPath.RELAY)

    assert store.names() == ["mark_sent", "release", "retry_later", "mark_failed"]
    assert [status(store, f"m{number}") for number in range(4)] == [
        OutboxStatus.SENT,
        OutboxStatus.PENDING,
        OutboxStatus.PENDING,
        OutboxStatus.FAILED,
    ]
    assert metrics.count("published", path=PublishPath.RELAY) == 1
    assert metrics.count("dead_lettered") == 1
    assert len(results) == 0


def test_empty_results_cause_no_store_call(store: WatchedStore, metrics: CountingMetrics) -> None:
    BatchResults().write(store, metrics, PublishPath.EAGER)

    assert store.calls == []


@pytest.mark.parametrize("name", ["mark_sent", "release", "retry_later", "mark_failed"])
def test_after_an_error_only_the_rest_is_written(
    store: WatchedStore, metrics: CountingMetrics, name: str
) -> None:
    results = one_of_each(store)
    store.before = failing(name)

    with pytest.raises(OutboxStoreError):
        results.write(store, metrics, PublishPath.RELAY)
    results.write(store, metrics, PublishPath.RELAY)

    assert sorted(store.names()) == sorted(
        ["mark_sent", "release", "retry_later", "mark_failed", name]
    )
    assert metrics.count("published") == 1
    assert metrics.count("dead_lettered") == 1


def test_results_that_came_too_late_are_counted_and_logged(
    store: WatchedStore, metrics: CountingMetrics, caplog: pytest.LogCaptureFixture
) -> None:
    late, in_time = claimed(store, 2)
    store.release([late])
    results = BatchResults()
    results.sent += [Delivered(claimed=claim, receipt="") for claim in (late, in_time)]

    results.write(store, metrics, PublishPath.EAGER)

    assert results.lost == 1
    assert metrics.count("lease_lost", path=PublishPath.EAGER) == 1
    assert [record.getMessage() for record in caplog.records] == [
        "1 of 2 results were rejected because their lease had expired (eager)"
    ]
    assert status(store, late.message.message_id) is OutboxStatus.PENDING


def test_only_rows_marked_as_sent_are_counted_as_published(
    store: WatchedStore, metrics: CountingMetrics
) -> None:
    store.store([a_message(of=name, event_type=name) for name in ("late", "in.time", "as.well")])
    claims = store.claim_pending(batch_size=3, lease=seconds(60))
    store.release(claims[:1])
    results = BatchResults()
    results.sent += [Delivered(claimed=claim, receipt="") for claim in claims]
    asked: list[str] = []

    def fails_at_the_third(name: str) -> None:
        asked.append(name)
        if len(asked) == 3:
            raise OutboxStoreError("the connection was lost")

    store.before = fails_at_the_third
    with pytest.raises(OutboxStoreError):
        results.write(store, metrics, PublishPath.RELAY)
    assert metrics.count("published") == 0
    results.write(store, metrics, PublishPath.RELAY)

    counted = {name: metrics.count("published", event_type=name) for name in ("late", "in.time")}
    assert counted == {"late": 0, "in.time": 1}
    assert metrics.count("published") == 2
    assert metrics.count("lease_lost") == 1


def test_a_single_lost_lease_costs_one_store_call(
    store: WatchedStore, metrics: CountingMetrics
) -> None:
    (late,) = claimed(store, 1)
    store.release([late])
    store.calls.clear()
    results = BatchResults()
    results.sent.append(Delivered(claimed=late, receipt=""))

    results.write(store, metrics, PublishPath.RELAY)

    assert store.names() == ["mark_sent"]
    assert metrics.count("published") == 0


def test_a_dead_letter_is_logged_as_an_error_with_its_ids(
    store: WatchedStore, metrics: CountingMetrics, caplog: pytest.LogCaptureFixture
) -> None:
    (claim,) = claimed(store, 1)
    results = BatchResults()
    results.dead.append(FailedTry(claimed=claim, error="EventRejectedError: too large"))

    results.write(store, metrics, PublishPath.EAGER)

    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert record.getMessage() == (
        "message m0 (shop.order.paid) of shop.order 0 is FAILED after 1 attempt(s) and blocks its "
        "aggregate until you replay or skip it: EventRejectedError: too large"
    )


def test_add_merges_results(store: WatchedStore) -> None:
    total = BatchResults()

    total.add(one_of_each(store))

    assert len(total) == 4
    assert [
        len(messages) for messages in (total.sent, total.untried, total.failed, total.dead)
    ] == [1] * 4
