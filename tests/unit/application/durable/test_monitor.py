"""The background work of subscribers: heartbeats, stalls, backlogs and the purge."""

import datetime as dt
import logging

import pytest

from pragmatic_ddd.application.durable.health import DeliveryHealth
from pragmatic_ddd.application.durable.monitor import DeliveryMonitor
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import Registration, SubscriberBacklog
from pragmatic_ddd.ports.metrics import StallReason
from tests.unit.application.durable.builders import queues, seconds


class MaintainedStore:
    def __init__(self, simulation):
        self.heartbeats = []
        self.unserved_for = {}
        self.finished_ages = []
        self.dead_letters = 0
        self.error = None
        self._simulation = simulation

    def heartbeat(self, registrations):
        served = [registration.subscriber for registration in registrations]
        self.heartbeats.append((self._simulation.elapsed, served))
        return self.unserved_for

    def backlogs(self):
        if self.error:
            raise self.error
        backlog = SubscriberBacklog(
            group="shop",
            name="ship",
            pending=0,
            retrying=0,
            failed=self.dead_letters,
            oldest_pending_age=seconds(0),
            paused=False,
        )
        return [backlog]

    def purge(self, *, older_than, batch_size):
        expired = [age for age in self.finished_ages if age > older_than][:batch_size]
        for age in expired:
            self.finished_ages.remove(age)
        return len(expired)


@pytest.fixture
def store(simulation):
    return MaintainedStore(simulation)


def start(harness, store, **handler_options):
    subscriber = harness.subscriber(**handler_options)
    scheduler = harness.start(subscriber)
    health = DeliveryHealth(
        scheduler=scheduler,
        processor=harness.processor,
        subscribers=[subscriber],
        max_abandoned_handlers=1,
        slow_after=seconds(2),
    )
    monitor = DeliveryMonitor(
        group="shop",
        scheduler=scheduler,
        health=health,
        store=store,
        registrations=[
            Registration(subscriber=name, event_type="paid") for name in ("ship", "mail")
        ],
        excluded=["mail"],
        retention=dt.timedelta(days=7),
        metrics=harness.metrics,
    )
    monitor.start()
    harness.simulation.run()
    return monitor


def levels_of(caplog):
    return [record.levelno for record in caplog.records if record.name.endswith(".monitor")]


def test_its_own_subscribers_get_a_heartbeat_every_ten_seconds_until_the_shutdown(
    harness, store, simulation
):
    monitor = start(harness, store)
    simulation.run(15)

    monitor.shutdown()
    simulation.run(10)

    assert store.heartbeats == [(0, ["ship"]), (10, ["ship"])]


@pytest.mark.parametrize(
    ("name", "age", "reports"), [("mail", 299, 0), ("mail", 300, 1), ("undeclared", 300, 0)]
)
def test_a_declared_subscriber_that_no_worker_runs_is_reported_once(
    harness, caplog, name, age, reports
):
    store = MaintainedStore(harness.simulation)
    store.unserved_for[name, "paid"] = seconds(age)
    start(harness, store)

    harness.simulation.run(10)

    codes = [record.pragmatic_ddd_code for record in caplog.records]
    assert codes == ["unserved-subscriber"] * reports


def test_all_deliveries_beyond_the_retention_are_purged_at_the_start(harness, store):
    store.finished_ages += [dt.timedelta(days=8)] * 1001 + [dt.timedelta(days=6)]

    start(harness, store)

    assert store.finished_ages == [dt.timedelta(days=6)]


def test_the_health_check_shows_the_last_measured_backlog(harness, store, simulation):
    monitor = start(harness, store)
    store.dead_letters = 2
    assert monitor.check_health().detail == "running"

    simulation.run(10)

    assert "2 dead letter" in monitor.check_health().detail


def test_a_slow_handler_is_logged_once_and_counted_while_it_runs(harness, store, caplog):
    harness.take("a1", 4.5)
    harness.store.waiting += queues("a1")
    start(harness, store)

    harness.simulation.run(8)

    assert [record.pragmatic_ddd_event_id for record in caplog.records] == ["a1"]
    assert harness.metrics.count("consumer_stalled", reason=StallReason.SLOW_HANDLER) == 3
    assert harness.metrics.count("consumer_stalled", reason=StallReason.DATABASE) == 0


def test_a_handler_that_blocks_the_loop_is_not_logged_as_slow(harness, store, caplog):
    harness.block_loop("a1")
    harness.store.waiting += queues("a1")
    start(harness, store, uses_loop=True)

    harness.simulation.run(3)

    assert levels_of(caplog) == []


@pytest.mark.parametrize(
    ("error", "scheduler_errors", "levels"),
    [
        (OutboxStoreError("down"), {}, [logging.WARNING]),
        (OutboxStoreError("down"), {"claim": OutboxStoreError("down")}, []),
        (KeyError("a bug"), {"claim": OutboxStoreError("down")}, [logging.ERROR]),
    ],
    ids=["only the monitor", "known outage", "unexpected"],
)
def test_a_failure_is_logged_unless_the_scheduler_reports_the_same_outage(
    harness, caplog, error, scheduler_errors, levels
):
    store = MaintainedStore(harness.simulation)
    store.error = error
    harness.store.errors |= scheduler_errors

    start(harness, store)

    assert levels_of(caplog) == levels
