"""A subscriber that only fails, or that waits for its rate limit, does not look healthy."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa
from prometheus_client import CollectorRegistry

from pragmatic_ddd.application.events.retries import error_line
from pragmatic_ddd_app import RateLimit, Retry, RetryLater
from pragmatic_ddd_prometheus import PrometheusMetrics
from pragmatic_ddd_sqlalchemy import rate_limit_table
from pragmatic_ddd_sqlalchemy.deliveries import failure_streaks
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import (
    GROUP,
    HOUR,
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    pass_time,
    publish,
    rows,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    request_for,
)
from tests.support.waiting import eventually

SHIP_PAGE = f"/subscriber?subscriber=ship&consumer_group={GROUP}"
LATEST = attrs.evolve(
    request_for(), dependencies={"step": (), "echo": ()}, latest_only={"step", "echo"}
)


def claim_latest(shop):
    return shop.store.claim([LATEST])[0].queues


def fail_next(shop, result=RETRY):
    (queue,) = claim_latest(shop)
    queue.result = result
    assert not shop.store.release([queue])


def fail_each(shop, labels, result=RETRY):
    for label in labels.split():
        shop.store.store(events(label))
        fail_next(shop, result)


def succeed(shop, label, **fields):
    shop.store.store(events(label, **fields))
    finish(shop.store, claim_latest(shop))


def status_of(app, name="ship"):
    (status,) = [status for status in app.subscribers.status() if status.name == name]
    return status


def streak(shop):
    return status_of(shop.app).consecutive_failures


@on_every_database
def test_failures_add_up_across_superseded_events_until_one_succeeds(shop):
    fail_each(shop, "a1")
    pass_time(shop.engine)
    fail_next(shop)
    assert streak(shop) == 0  # without a successor, it becomes a dead letter as usual

    fail_each(shop, "a2", DEAD)
    shop.store.store(events("a3"))  # superseded before it runs
    fail_each(shop, "a4")
    assert streak(shop) == 4

    shop.store.store(events("a5"))
    running = claim_latest(shop)
    assert streak(shop) == 4

    finish(shop.store, running)
    fail_each(shop, "a6")
    assert streak(shop) == 0
    skipped = "SELECT failures FROM durable_delivery WHERE status = 'SKIPPED' ORDER BY id"
    assert rows(shop.engine, skipped) == [(2,), (1,), (0,), (1,)]


@on_every_database
def test_other_aggregates_and_subscribers_neither_end_nor_extend_a_streak(shop):
    shop.store.register([MAIL])
    fail_each(shop, "a1 b1 a2 b2 a3")
    succeed(shop, "c1")
    finish(shop.store, claim(shop.store, "mail"))

    assert streak(shop) == 3
    assert status_of(shop.app, "mail").consecutive_failures == 0


@on_every_database
def test_failures_of_many_aggregates_add_up_while_nothing_succeeds(shop, monkeypatch):
    """Under a rate limit, the rows that are read hold only a few attempts of each aggregate."""
    monkeypatch.setattr(failure_streaks, "_MAX_SKIPPED_ROWS", 5)
    succeed(shop, "z1")
    shop.backdate(TABLES.deliveries, "status_at")

    fail_each(shop, "a1 b1 c1 d1 e1 a2 b2 c2 d2 e2")
    assert streak(shop) == 10

    succeed(shop, "z2")
    assert streak(shop) == 2


def test_the_success_of_another_event_type_does_not_end_a_streak(shop):
    shop.store.register([attrs.evolve(SHIP, event_type="echo")])
    fail_each(shop, "a1")
    shop.store.store(events("a2", event_type="echo") + events("a3"))
    finish(shop.store, claim_latest(shop))
    fail_next(shop)

    assert streak(shop) == 2


def test_an_operators_skip_ends_a_streak(shop):
    fail_each(shop, "a1 a2")
    shop.store.store(events("b1"))

    shop.ship.skip(["a2"], by="operator", reason="a test")

    assert streak(shop) == 0


def test_an_outage_counts_as_a_failure_but_retry_later_does_not(shop):
    uncounted = attrs.evolve(RETRY, counted=False)
    fail_each(shop, "a1 a2", attrs.evolve(uncounted, error=error_line(RetryLater(HOUR))))
    assert streak(shop) == 0

    fail_each(shop, "a3 a4", uncounted)
    assert streak(shop) == 2


def test_a_subclass_of_retry_later_does_not_count_as_a_failure(new_engine):
    class QuotaUsed(RetryLater):
        pass

    app = an_app(new_engine())

    @app.subscriber("ship", latest_only=True)
    def ship(event: Step):
        raise QuotaUsed(HOUR)

    with app:
        for label in ("a1", "a2"):
            publish(app, label)
            assert app.wait_until_idle(PATIENCE)

    assert status_of(app).consecutive_failures == 0
    waiting = "SELECT last_error FROM durable_delivery WHERE status = 'RETRYING'"
    assert rows(app.engine, waiting) == [
        ("RetryLater: QuotaUsed: the handler asked to be called again in 1:00:00",)
    ]


@on_every_database
def test_only_the_latest_skipped_events_are_read(shop, monkeypatch):
    monkeypatch.setattr(failure_streaks, "_MAX_SKIPPED_ROWS", 2)
    fail_each(shop, "a1 a2 a3")
    shop.backdate(TABLES.deliveries, "status_at")
    fail_each(shop, "a4 a5")

    assert streak(shop) == 3


def test_an_event_that_is_superseded_during_the_measurement_does_not_end_a_streak(
    shop, monkeypatch
):
    fail_each(shop, "a1 a2 a3")
    read = failure_streaks._recently_skipped

    def read_before_a2_was_skipped(*arguments):
        return [row for row in read(*arguments) if row["message_id"] != "a2"]

    monkeypatch.setattr(failure_streaks, "_recently_skipped", read_before_a2_was_skipped)

    assert streak(shop) == 3


@on_every_database
def test_ten_failures_in_a_row_reach_status_doctor_and_the_console(shop, cli):
    def check():
        return cli("status", "--check", "--database", shop.url)

    def problems():
        return [finding.problem for finding in shop.app.diagnose() if "in a row" in finding.problem]

    succeed(shop, "b1")
    fail_each(shop, "a1 a2 a3 a4 a5 a6 a7 a8 a9")
    assert check().code == 0
    assert not problems()

    fail_each(shop, "a10")
    result = check()
    assert result.code == 1
    assert "failing; consecutive failures: 10" in result.out
    assert "subscriber ship of group shop has failed 10 times" in problems()[0]
    visitor = visitor_of(shop.app)
    assert "Failing 10 failures in a row" in text_of(visitor.get("/"))
    assert "superseded by event a10" in text_of(
        visitor.click(visitor.get(SHIP_PAGE), "skipped events")
    )

    succeed(shop, "a11")
    assert check().code == 0
    assert "Active" in text_of(visitor.get(SHIP_PAGE))


def test_a_running_application_exports_its_consecutive_failures(new_engine):
    metrics = PrometheusMetrics(CollectorRegistry())
    app = an_app(new_engine(), metrics=metrics)

    @app.subscriber("ship", latest_only=True, retry=Retry(first_delay=HOUR))
    def ship(event: Step):
        raise PermissionError("the key was revoked")

    with app:
        for label in ("a1", "a2", "a3"):
            publish(app, label)
            assert app.wait_until_idle(PATIENCE)

    name = "pragmatic_ddd_subscriber_consecutive_failures"
    labels = {"outbox": "default", "group": GROUP, "subscriber": "ship"}
    with app:  # a start measures the backlog at once
        eventually(lambda: metrics.registry.get_sample_value(name, labels) == 3)


@pytest.mark.parametrize(
    ("result", "badge", "after_a_success"),
    [(RETRY, "Retrying", "Retrying"), (DEAD, "Failing", "Has dead letters")],
)
def test_an_ordinary_subscriber_with_a_failure_is_not_shown_as_active(
    shop, result, badge, after_a_success
):
    visitor = visitor_of(shop.app)
    shop.fail("a1", result)
    assert f"ship {badge}" in text_of(visitor.get("/subscribers"))

    shop.store.store(events("b1"))
    finish(shop.store, claim(shop.store))
    assert f"ship {after_a_success}" in text_of(visitor.get("/subscribers"))
    assert shop.app.subscribers.status()[0].activity == "active"


@pytest.fixture
def rate_limits(database):
    table = rate_limit_table(sa.MetaData())
    table.create(database)
    yield table
    table.drop(database)


@on_every_database
def test_a_subscriber_is_throttled_while_events_wait_for_its_rate_limit(new_engine, rate_limits):
    app = an_app(new_engine(), metadata=rate_limits.metadata)
    app.subscriber("ship", event_type=Step, rate_limit=RateLimit(1, per=HOUR))(lambda _: None)
    visitor = visitor_of(app)

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
        assert status_of(app).activity == "active"

        publish(app, "b1")
        eventually(lambda: "ship Throttled" in text_of(visitor.get("/")))
        eventually(lambda: "waiting for their turns" in text_of(visitor.get(SHIP_PAGE)))


@on_every_database
def test_a_backlog_is_not_throttled_while_busy_workers_take_no_turns(shop, rate_limits):
    shop.store.store(events("a1 a2"))
    assert not status_of(shop.app).is_throttled

    now = dt.datetime.now(dt.UTC)
    with shop.engine.begin() as connection:
        turn = {"consumer_group": GROUP, "subscriber": "ship", "last_turn_at": now - HOUR}
        connection.execute(sa.insert(rate_limits), turn)
    assert status_of(shop.app).is_throttled

    assert claim(shop.store)
    assert not status_of(shop.app).is_throttled

    change(shop.engine, rate_limits, last_turn_at=now + HOUR)
    assert status_of(shop.app).is_throttled
