"""The duration and the latency of subscribers' calls, and the conflicts of commands."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.application import call_timing
from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.domain.identifiers import derived_uuid7_text
from pragmatic_ddd.errors import ConcurrencyError, EventPublishError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.adapters.app.shop import Order, Paid, an_app, database
from tests.adapters.prometheus.test_metrics import metrics, total
from tests.support.waiting import eventually

__all__ = ["metrics"]

_HOUR = dt.timedelta(hours=1)


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def counts(metrics, subscriber):
    names = "handler_duration_seconds_count", "commit_to_handled_seconds_count"
    return tuple(total(metrics, name, subscriber=subscriber) for name in names)


def pay(app, *order_ids):
    with app.session() as session, session.begin():
        session.add_all(Order(id=order_id).pay(1) for order_id in order_ids)


def test_every_call_has_a_duration_and_every_handled_event_a_latency(engine, metrics):
    app = an_app(engine, metrics=metrics)

    @app.subscriber("batches", batch_size=10)
    def pack(events: list[Paid], session: orm.Session):
        pass

    app.subscriber("plain", event_type=Paid)(lambda _: None)
    app.subscriber("failing", event_type=Paid, retry=Retry(attempts=1))(lambda _: 1 / 0)
    app.subscriber("unwanted", event_type=Paid, condition=lambda _: False)(lambda _: None)
    pay(app, 1, 2, 3)

    with app:
        assert app.wait_until_idle()

    assert counts(metrics, "plain") == (3, 3)
    assert counts(metrics, "batches") == (1, 3)
    assert counts(metrics, "failing") == (3, 0)
    assert counts(metrics, "unwanted") == (0, 0)


def test_a_call_that_returns_after_its_timeout_has_no_latency(engine, metrics):
    app = an_app(engine, metrics=metrics)
    release = threading.Event()
    options = {"timeout": dt.timedelta(milliseconds=50), "retry": Retry(attempts=1)}
    app.subscriber("slow", event_type=Paid, **options)(lambda _: release.wait(30) and None)

    with app:
        pay(app, 1)
        eventually(lambda: total(metrics, "handler_timeouts_total"))
        release.set()
        eventually(lambda: counts(metrics, "slow")[0])

    assert counts(metrics, "slow") == (1, 0)
    assert total(metrics, "handler_duration_seconds_bucket", le="0.025") == 0


@pytest.mark.parametrize(
    ("created", "occurred", "hours"),
    [(-2, -2, 2), (-2, -500, 2), (-500, -2, 2), (None, -2, 2), (0, 5, 0)],
    ids=["ordinary", "backdated", "scheduled", "foreign id", "clock ahead"],
)
def test_the_latency_begins_when_the_event_was_raised_or_due(metrics, created, occurred, hours):
    now = dt.datetime.now(dt.UTC)
    event_id = "order-1" if created is None else derived_uuid7_text(now + created * _HOUR)
    event = Paid(aggregate_id=1, cents=1, event_id=event_id, occurred_at=now + occurred * _HOUR)

    call_timing.report_call(metrics, "mail", 0.0, [event])

    assert round(total(metrics, "commit_to_handled_seconds_sum") / 3600) == hours


def test_a_subscriber_that_is_wired_by_hand_is_measured(metrics):
    manager = InMemoryEventManager(OrjsonEventSerializer(EventTypeRegistry(Paid)), metrics=metrics)
    manager.register_subscriber("plain", Paid, lambda _: None)
    manager.register_subscriber("failing", Paid, lambda _: 1 / 0)

    with manager, pytest.raises(EventPublishError):
        manager.publish(Paid(aggregate_id=1, cents=1))

    assert (counts(metrics, "plain"), counts(metrics, "failing")) == ((1, 1), (1, 0))


def add_a_cent(rivals: list, work: IUnitOfWork) -> None:
    order = work.get(Order, 1)
    if rivals[0]():
        work.session.execute(sa.text("UPDATE orders SET version = version + 1"))
    order.cents += 1


def conflict(app, *, times, attempts):
    remaining = iter(range(times, -attempts, -1))
    app.execute(add_a_cent, [lambda: next(remaining) > 0], attempts=attempts)


def test_each_attempt_that_a_command_loses_is_counted(engine, metrics):
    app = an_app(engine, metrics=metrics, roles=[])
    pay(app, 1)

    conflict(app, times=0, attempts=2)
    with pytest.raises(ZeroDivisionError):
        app.execute(add_a_cent, [lambda: 1 / 0])
    assert total(metrics, "command_conflicts_total") == 0
    conflict(app, times=1, attempts=2)
    with pytest.raises(ConcurrencyError):
        conflict(app, times=2, attempts=2)

    labels = {"command": "add_a_cent"}
    assert total(metrics, "command_conflicts_total", result="retried", **labels) == 2
    assert total(metrics, "command_conflicts_total", result="failed", **labels) == 1


def test_a_class_without_the_optional_methods_is_not_timed(engine, monkeypatch, caplog):
    consumed = []

    class Earlier(NoMetrics):
        def consumed(self, event_type, subscriber):
            consumed.append(subscriber)

    measured = []
    monkeypatch.setattr(call_timing, "report_call_times", lambda *call: measured.append(call))
    app = an_app(engine, metrics=Earlier())
    app.subscriber("plain", event_type=Paid)(lambda _: None)

    with app:
        pay(app, 1)
        conflict(app, times=1, attempts=2)
        assert app.wait_until_idle()

    assert (consumed, measured) == (["plain"], [])
    assert "failed to record metrics" not in caplog.text
