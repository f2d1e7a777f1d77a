"""A subscriber that works, but not fast enough, is a warning of ``status`` and the console."""

import datetime as dt
import threading

import attrs
import pytest

from pragmatic_ddd.testing.messages import A_MINUTE
from pragmatic_ddd_app import RateLimit
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.adapters.sqlalchemy.operations.test_failing_and_throttled import rate_limits, status_of
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    pass_time,
    publish,
)
from tests.support.durable.store_steps import MAIL, SHIP, claim, events, finish
from tests.support.waiting import eventually

__all__ = ["rate_limits"]

WARNING = "1 subscriber is falling behind: ship. A due event has waited for over 5 min."


def age_unfinished(engine, age=HOUR):
    deliveries = TABLES.deliveries
    stored_at = dt.datetime.now(dt.UTC) - age
    change(engine, deliveries, deliveries.c.seq.is_not(None), status_at=stored_at)


def is_behind(shop, name="ship"):
    status = status_of(shop.app, name)
    assert not status.is_stalled, "a stall would hide the result"
    return status.is_falling_behind


@pytest.fixture
def shop(shop, database):  # pytest 8 can parametrize only what the overriding fixture names
    """A shop whose subscriber has just succeeded."""
    shop.store.store(events("z1"))
    finish(shop.store, claim(shop.store))
    return shop


@on_every_database
def test_a_busy_subscriber_is_a_warning_until_it_has_caught_up(new_engine, database, cli):
    app = an_app(new_engine())
    target = ("--database", database.url.render_as_string(hide_password=False))
    may_continue = threading.Event()

    @app.subscriber("ship")
    def ship(event: Step) -> None:
        if event.label != "a1":
            assert may_continue.wait(PATIENCE.total_seconds())

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
        publish(app, "b1 c1 d1")
        eventually(lambda: status_of(app).pending == 3)
        age_unfinished(database)
        result = cli("status --check", *target)
        report = cli("status --json", *target).json
        overview = text_of(visitor_of(app).get("/"))
        may_continue.set()
        assert app.wait_until_idle(PATIENCE)
        assert cli("status --json", *target).json["problems"] == []

    text = f"{WARNING} Raise `concurrency` or `batch_size`, or run more workers."
    assert result.code == 0
    assert f"warning: {text}" in result.out
    assert "active; falling behind" in result.out
    assert report["problems"] == [{"code": "falling-behind", "problem": text, "fails_check": False}]
    (subscriber,) = report["subscribers"]
    assert (subscriber["falling_behind"], subscriber["activity"]) == (True, "active")
    assert WARNING in overview
    assert "ship Active Falling behind" in overview


def test_the_warning_names_the_rate_limit(new_engine, database, rate_limits, cli):
    app = an_app(new_engine(), metadata=rate_limits.metadata)
    app.subscriber("ship", event_type=Step, rate_limit=RateLimit(1, per=HOUR))(lambda _: None)

    with app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
        publish(app, "b1")
        eventually(lambda: status_of(app).pending == 1)
        age_unfinished(database)

        status = ("status --check --database", database.url.render_as_string())
        eventually(lambda: f"warning: {WARNING} Raise `rate_limit`" in cli(*status).out)
        assert cli(*status).code == 0


@pytest.mark.parametrize(("minutes", "advice"), [(1, "rate_limit"), (6, "concurrency")])
def test_it_names_a_recently_used_limit_during_a_call(shop, rate_limits, cli, minutes, advice):
    turn = {"consumer_group": shop.store.group, "subscriber": "ship"}
    turn["last_turn_at"] = dt.datetime.now(dt.UTC) - minutes * A_MINUTE
    with shop.engine.begin() as connection:
        connection.execute(rate_limits.insert().values(turn))
    shop.store.store(events("a1 a2"))
    claim(shop.store)
    age_unfinished(shop.engine)

    assert f"{WARNING} Raise `{advice}`" in cli("status --database", shop.url).out


@on_every_database
def test_an_event_counts_five_minutes_after_its_delay(shop):
    shop.store.store(events("a1"))
    results = []
    for delay in (dt.timedelta(), HOUR):
        shop.store.register([attrs.evolve(SHIP, delay=delay)])
        for minutes in (1, 6):
            age_unfinished(shop.engine, delay + minutes * A_MINUTE)
            results.append(is_behind(shop))

    assert results == [False, True, False, True]


@on_every_database
@pytest.mark.parametrize("result", [DEAD, RETRY], ids=["dead letter", "retry"])
def test_a_blocked_aggregate_does_not_count(shop, result):
    shop.fail("a1 a2", result)
    age_unfinished(shop.engine)
    assert not is_behind(shop)

    shop.store.store(events("b1"))
    assert not is_behind(shop)

    age_unfinished(shop.engine)
    assert is_behind(shop)


@on_every_database
def test_it_does_not_count_while_its_retry_is_running(shop):
    shop.fail("a1 a2 a3", RETRY)
    age_unfinished(shop.engine)
    just_now = dt.datetime.now(dt.UTC) - A_MINUTE
    change(shop.engine, TABLES.deliveries, due_at=just_now)
    change(shop.engine, TABLES.queues, due_at=just_now)

    assert claim(shop.store)

    assert not is_behind(shop)


def test_a_retry_counts_five_minutes_after_its_backoff(shop):
    shop.fail("a1", RETRY)
    age_unfinished(shop.engine)
    change(shop.engine, TABLES.deliveries, due_at=dt.datetime.now(dt.UTC) - A_MINUTE)
    assert not is_behind(shop)

    pass_time(shop.engine)
    assert is_behind(shop)


@on_every_database
def test_an_event_name_that_no_process_handles_does_not_count(shop):
    shop.store.register([attrs.evolve(SHIP, event_type="echo")])
    shop.store.store([*events("a1", event_type="echo"), *events("a2")])
    age_unfinished(shop.engine)
    assert is_behind(shop)

    shop.stop_serving(TABLES.subscriptions.c.event_type == "echo")
    assert not is_behind(shop)


@on_every_database
def test_waiting_for_a_dependency_counts_only_for_the_dependency(shop):
    shop.store.register([attrs.evolve(MAIL, depends_on=["ship"])])
    shop.store.store(events("y1"))
    finish(shop.store, claim(shop.store))
    finish(shop.store, claim(shop.store, "mail", depends_on=["ship"]))
    shop.store.store(events("a1"))
    age_unfinished(shop.engine)
    assert (is_behind(shop, "ship"), is_behind(shop, "mail")) == (True, False)

    finish(shop.store, claim(shop.store))
    assert not is_behind(shop, "mail")

    shop.backdate(TABLES.deliveries, "status_at", TABLES.deliveries.c.subscriber == "ship")
    assert is_behind(shop, "mail")


@on_every_database
def test_a_long_call_counts_only_if_other_aggregates_wait(shop):
    shop.store.store(events("a1 a2"))
    claim(shop.store)
    age_unfinished(shop.engine)
    assert is_behind(shop), "one busy aggregate is always claimed"

    long_ago = dt.datetime.now(dt.UTC) - HOUR
    change(shop.engine, TABLES.queues, claim_token=new_claim_token(long_ago))
    assert not is_behind(shop)

    shop.store.store(events("b1"))
    age_unfinished(shop.engine)
    assert is_behind(shop)


def test_the_warning_names_a_slow_call_as_the_cause(shop, cli):
    shop.store.store(events("a1"))
    claim(shop.store)
    long_ago = dt.datetime.now(dt.UTC) - HOUR
    change(shop.engine, TABLES.queues, claim_token=new_claim_token(long_ago))
    shop.store.store(events("b1"))
    age_unfinished(shop.engine)

    result = cli("status --check --database", shop.url)

    assert f"{WARNING} A call is slow. If it hangs, set `timeout`, and skip" in result.out
    assert result.code == 0, "a long call is valid, and looks the same"


@on_every_database
def test_an_expired_lease_is_not_a_slow_call(shop, cli):
    shop.store.store(events("a1"))
    claim(shop.store)
    long_ago = dt.datetime.now(dt.UTC) - HOUR
    change(shop.engine, TABLES.queues, claim_token=new_claim_token(long_ago), due_at=long_ago)
    age_unfinished(shop.engine)

    result = cli("status --check --database", shop.url)

    assert f"{WARNING} Raise `concurrency` or `batch_size`, or run more workers." in result.out
    status = status_of(shop.app)
    assert [aggregate.is_expired for aggregate in status.held] == [True]
    assert status.activity == "active"


@on_every_database
def test_an_older_expired_lease_does_not_hide_a_slow_call(shop):
    now = dt.datetime.now(dt.UTC)
    queues = TABLES.queues
    shop.store.store(events("a1"))
    claim(shop.store)
    shop.store.store(events("b1"))
    claim(shop.store)
    expired_key = status_of(shop.app).held[0].queue_key
    change(shop.engine, queues, claim_token=new_claim_token(now - 10 * A_MINUTE))
    expired = {"claim_token": new_claim_token(now - HOUR), "due_at": now - HOUR}
    change(shop.engine, queues, queues.c.queue_key == expired_key, **expired)

    (status,) = [found for found in shop.app.subscribers.status(limit=1) if found.name == "ship"]

    assert (status.activity, status.held_aggregates) == ("slow", 2)
    path = f"/subscriber?subscriber=ship&consumer_group={status.group}"
    page = text_of(visitor_of(shop.app).get(path))
    assert "A handler has been running for 10 min" in page


@pytest.mark.parametrize(
    ("interrupt", "code"),
    [
        (lambda shop: shop.ship.pause(), "paused-subscribers"),
        (lambda shop: shop.store.set_probe("ship", RETRY), "paused-subscribers"),
        (lambda shop: shop.stop_serving(), "no-worker"),
        (lambda shop: shop.backdate(TABLES.deliveries, "status_at"), "failing-subscribers"),
    ],
    ids=["paused", "paused by an error", "no worker", "stalled"],
)
def test_a_subscriber_that_does_not_work_has_only_its_own_problem(shop, cli, interrupt, code):
    shop.store.store(events("a1"))
    age_unfinished(shop.engine)
    assert is_behind(shop)

    interrupt(shop)

    problems = cli("status --json --database", shop.url).json["problems"]
    assert [problem["code"] for problem in problems] == [code]
