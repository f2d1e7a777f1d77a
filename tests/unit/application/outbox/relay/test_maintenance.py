"""Scheduling and error handling of the relay's maintenance tasks."""

import datetime as dt
from types import SimpleNamespace

import pytest

from pragmatic_ddd.application.background.periodic import delay_after_measuring
from pragmatic_ddd.application.outbox.relay.maintenance import OutboxMaintenance
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import Backlog
from pragmatic_ddd_local import CountingMetrics
from tests.support.outbox_builders import WatchedStore


class CountingStore(WatchedStore):
    """Counts maintenance calls, and has a backlog of rows to purge."""

    settles_beside_claims = True
    to_purge = 0
    to_reschedule = 0
    fails: str = ""

    def reschedule(self) -> int:
        moved = min(self.to_reschedule, 5000)
        self.to_reschedule -= moved
        self.calls.append(("reschedule", moved))
        return moved

    def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
        if self.fails:
            self.calls.append(("failed purge", 0))
            raise OutboxStoreError(self.fails)
        deleted = min(self.to_purge, batch_size)
        self.to_purge -= deleted
        self.calls.append(("purge", deleted))
        return deleted


@pytest.fixture
def store() -> CountingStore:
    return CountingStore()


@pytest.fixture
def now() -> dict[str, float]:
    return {"now": 1000.0}


@pytest.fixture
def maintenance(store: CountingStore, now: dict[str, float]) -> OutboxMaintenance:
    return OutboxMaintenance(
        store=store,
        metrics=CountingMetrics(),
        retention=dt.timedelta(days=7),
        purge_batch=100,
        monotonic=lambda: now["now"],
    )


def test_it_reschedules_at_most_once_a_second_after_partial_rounds(
    maintenance: OutboxMaintenance, store: CountingStore, now: dict[str, float]
) -> None:
    for _ in range(100):  # a relay that is woken for each commit
        maintenance.step(round_was_full=False)
    assert store.names().count("reschedule") == 1

    now["now"] += 1.0
    maintenance.step(round_was_full=False)
    assert store.names().count("reschedule") == 2


def test_it_reschedules_periodically_under_constant_load(
    maintenance: OutboxMaintenance, store: CountingStore, now: dict[str, float]
) -> None:
    for _ in range(60):
        now["now"] += 1.0
        maintenance.step(round_was_full=True)

    assert store.names().count("reschedule") == 3


def test_it_reschedules_after_each_round_while_many_rows_are_blocked(
    maintenance: OutboxMaintenance, store: CountingStore, now: dict[str, float]
) -> None:
    maintenance.step(round_was_full=False)
    now["now"] += 1.0
    store.to_reschedule = 12_000

    for _ in range(10):
        maintenance.step(round_was_full=False)

    moved = [rows for name, rows in store.calls if name == "reschedule"]
    assert moved == [0, 5000, 5000, 2000, 0]


def test_it_purges_in_batches_and_then_once_a_minute(
    maintenance: OutboxMaintenance, store: CountingStore, now: dict[str, float]
) -> None:
    store.to_purge = 250

    for _ in range(100):
        maintenance.step(round_was_full=True)
        now["now"] += 1.0

    assert [rows for name, rows in store.calls if name == "purge"] == [100, 100, 50, 0]


def test_it_measures_the_backlog_twice_a_minute(
    maintenance: OutboxMaintenance, now: dict[str, float]
) -> None:
    for _ in range(61):
        maintenance.step(round_was_full=True)
        now["now"] += 1.0

    metrics = maintenance.metrics
    assert isinstance(metrics, CountingMetrics)
    assert metrics.count("backlog") == 3


def test_a_failed_task_backs_off_and_does_not_block_the_others(
    maintenance: OutboxMaintenance,
    store: CountingStore,
    now: dict[str, float],
    caplog: pytest.LogCaptureFixture,
) -> None:
    store.fails = "permission denied"

    for _ in range(600):
        maintenance.step(round_was_full=False)
        now["now"] += 1.0

    assert 2 < store.names().count("failed purge") < 12
    assert store.names().count("reschedule") == 600
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert "permission denied" in caplog.text

    store.fails = ""
    now["now"] += 300.0
    maintenance.step(round_was_full=False)
    assert "purge" in store.names()


class FailingMetrics(CountingMetrics):
    """Breaks the port's contract."""

    def backlog(self, backlog: Backlog) -> None:
        raise RuntimeError("no metrics")

    def relay_failed(self) -> None:
        raise RuntimeError("no metrics")


def test_metrics_that_fail_do_not_reach_the_relay(caplog: pytest.LogCaptureFixture) -> None:
    maintenance = OutboxMaintenance(
        store=CountingStore(), metrics=FailingMetrics(), retention=dt.timedelta(days=7)
    )

    maintenance.step(round_was_full=False)

    assert "measuring the backlog failed" in caplog.text


def test_a_slow_measurement_is_repeated_less_often(
    maintenance: OutboxMaintenance, now: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    backlog = CountingStore.backlog
    measured_at = []

    def count_for_ten_seconds(store: CountingStore) -> Backlog:
        measured_at.append(now["now"])
        now["now"] += 10.0
        return backlog(store)

    monkeypatch.setattr(CountingStore, "backlog", count_for_ten_seconds)
    for module in (OutboxMaintenance.__module__, delay_after_measuring.__module__):
        monkeypatch.setattr(f"{module}.time", SimpleNamespace(monotonic=lambda: now["now"]))

    while now["now"] < 1300.0:
        maintenance.step(round_was_full=False)
        now["now"] += 1.0

    assert measured_at == [1000.0, 1210.0]


def test_due_in_is_zero_after_a_full_purge_batch(
    maintenance: OutboxMaintenance, store: CountingStore, now: dict[str, float]
) -> None:
    assert maintenance.due_in() == dt.timedelta()
    maintenance.step(round_was_full=False)
    assert maintenance.due_in() == maintenance.measure_every

    store.to_purge = 1000
    now["now"] += 60.0
    maintenance.step(round_was_full=False)
    assert maintenance.due_in() == dt.timedelta()


@pytest.mark.parametrize(("claimed", "batch_seconds"), [(50, 0.01), (1000, 0.01), (1000, 2.0)])
def test_the_purge_keeps_up_with_sending_but_takes_at_most_half_of_the_time(
    now: dict[str, float], claimed: int, batch_seconds: float
) -> None:
    class SlowStore(CountingStore):
        def purge(self, *, older_than: dt.timedelta, batch_size: int = 1000) -> int:
            now["now"] += batch_seconds
            return super().purge(older_than=older_than, batch_size=batch_size)

    store = SlowStore()
    store.to_purge = 10**9
    maintenance = OutboxMaintenance(
        store=store,
        metrics=CountingMetrics(),
        retention=dt.timedelta(days=7),
        purge_batch=100,
        monotonic=lambda: now["now"],
    )
    rounds, round_seconds = 200, claimed / 4000

    for _ in range(rounds):
        now["now"] += round_seconds
        maintenance.step(round_was_full=True, claimed=claimed)

    batches = store.names().count("purge")
    assert batches * batch_seconds <= rounds * round_seconds + batch_seconds
    if batch_seconds < 1:  # the database can keep up
        assert batches * 100 >= 2 * rounds * claimed


def test_a_store_with_a_single_writer_is_purged_once_a_second(now):
    class SingleWriter(CountingStore):
        settles_beside_claims = False

    store = SingleWriter()
    store.to_purge = 10**9
    maintenance = OutboxMaintenance(
        store=store,
        metrics=CountingMetrics(),
        retention=dt.timedelta(),
        monotonic=lambda: now["now"],
    )

    maintenance.step(round_was_full=False)

    assert maintenance.due_in() == dt.timedelta(seconds=1)


def test_catching_up_ends_after_the_current_batch_when_it_is_stopped(
    maintenance: OutboxMaintenance, store: CountingStore
) -> None:
    store.to_purge = 1000

    maintenance.catch_up(stopped=lambda: "purge" in store.names())

    assert store.to_purge == 900
