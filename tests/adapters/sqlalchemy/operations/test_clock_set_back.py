"""``status`` and the console report events that were stored before the clock was set back."""

import datetime as dt
import json

import attrs
import pytest

from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.adapters.sqlalchemy.operations.test_failing_and_throttled import status_of
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, Step, an_app, change, on_every_database
from tests.support.durable.store_steps import MAIL, claim, events, finish
from tests.support.waiting import eventually


def set_clock_back(engine, step=HOUR, *where):
    stored_at = dt.datetime.now(dt.UTC) + step
    times = dict.fromkeys(["created_at", "status_at", "due_at"], stored_at)
    change(engine, TABLES.deliveries, *where, **times)


@on_every_database
@pytest.mark.parametrize("is_retrying", [False, True])
def test_a_waiting_event_from_the_future_fails_the_check(shop, cli, is_retrying):
    if is_retrying:
        shop.fail("a1", RETRY)
    else:
        shop.store.store(events("a1"))
    assert cli("status --check --database", shop.url).code == 0
    set_clock_back(shop.engine)
    shop.store.store(events("b1"))

    result = cli("status --check --json --database", shop.url)

    (problem,) = json.loads(result.out)["problems"]
    assert (result.code, problem["code"]) == (1, "clock-set-back")
    assert "in the future: ship." in problem["problem"]
    assert problem["problem"] in text_of(visitor_of(shop.app).get("/"))
    assert HOUR / 2 < status_of(shop.app).stored_ahead_by <= HOUR


def test_a_replay_while_the_clock_was_fast_counts(shop):
    shop.store.store(events("a1"))
    replayed_at = dt.datetime.now(dt.UTC) + HOUR
    change(shop.engine, TABLES.deliveries, status_at=replayed_at, due_at=replayed_at)

    assert HOUR / 2 < status_of(shop.app).stored_ahead_by <= HOUR


def test_the_event_that_is_furthest_ahead_counts(shop):
    shop.store.store(events("a1 b1"))
    set_clock_back(shop.engine)
    is_second = TABLES.deliveries.c.aggregate_id == "b"
    set_clock_back(shop.engine, 3 * HOUR, is_second)

    assert 2 * HOUR < status_of(shop.app).stored_ahead_by <= 3 * HOUR


@on_every_database
def test_delays_and_backoffs_do_not_count(shop):
    shop.store.register([attrs.evolve(MAIL, delay=HOUR)])
    shop.fail("a1", RETRY)
    shop.store.store(events("b1"))

    for name in ("ship", "mail"):
        status = status_of(shop.app, name)
        assert (status.pending, status.stored_ahead_by) == (2, dt.timedelta())


@on_every_database
def test_an_applications_clock_that_is_ahead_does_not_count(new_engine):
    app = an_app(new_engine())
    app.subscriber("ship", event_type=Step, delay=HOUR)(lambda _: None)
    event = Step(aggregate_id="a", label="a1", occurred_at=dt.datetime.now(dt.UTC) + HOUR)

    with app:
        with app.session() as session, session.begin():
            app.outbox.recorder(session).record("order", "a", event)
        eventually(lambda: status_of(app).pending == 1)

        assert not status_of(app).stored_ahead_by


def test_finished_events_and_dead_letters_do_not_count(shop):
    shop.store.store(events("a1"))
    finish(shop.store, claim(shop.store))
    shop.fail("b1", DEAD)
    set_clock_back(shop.engine)
    shop.store.store(events("c1"))

    assert not status_of(shop.app).stored_ahead_by


def test_a_small_step_does_not_count(shop):
    shop.store.store(events("a1"))
    set_clock_back(shop.engine, dt.timedelta(seconds=110))

    assert not status_of(shop.app).stored_ahead_by
