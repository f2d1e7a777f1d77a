"""A worker that keeps crashing is stopped or reported, and a healthy one that waits is not."""

import datetime as dt
import sys
import types

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd.testing.messages import A_MINUTE
from pragmatic_ddd_app import Job
from pragmatic_ddd_sqlalchemy.durable.claim_tokens import new_claim_token
from tests.adapters.app.declarations.test_cron_jobs import DAILY, POLLING
from tests.adapters.sqlalchemy.operations.shop import GROUP, RETRY
from tests.adapters.sqlalchemy.operations.test_failing_and_throttled import (
    LATEST,
    rate_limits,
    status_of,
)
from tests.support.durable.service import (
    PATIENCE,
    TABLES,
    an_app,
    change,
    on_every_database,
    pass_time,
    states,
)
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)

__all__ = ["rate_limits"]

CRON = attrs.evolve(
    request_for(), latest_only={"step"}, ticks_only={("step", "a")}, schedules={"a"}
)


class Export(Job, name="loops.export"):
    pass


class Bill(Job, name="loops.bill"):
    pass


def claim_next(shop, request):
    """Return the next claim. The ones before it may only recover or skip."""
    for _ in range(3):
        if queues := shop.store.claim([request])[0].queues:
            return queues
    return []


def tick(shop, label, **fields):
    shop.store.store(events(label, aggregate_type=TICK_AGGREGATE_TYPE, **fields))


@on_every_database
@pytest.mark.parametrize("wanted", [CRON, LATEST], ids=["cron", "latest_only"])
def test_a_successor_inherits_the_crashes_until_the_fifth(shop, wanted):
    seen = []
    for number in range(1, 8):
        tick(shop, f"a{number}")
        (queue,) = claim_next(shop, wanted)
        (delivery,) = queue.deliveries
        seen.append((labels([queue]), delivery.crashes))
        if delivery.takeovers and delivery.crashes < 4:  # as the processor does
            shop.store.mark_started(delivery)
        pass_time(shop.engine)

    assert seen == [("a1", 0), ("a2", 0), ("a3", 1), ("a4", 2), ("a5", 3), ("a5", 4), ("a5", 4)]


def test_a_call_that_has_ended_leaves_no_crash_to_inherit(shop):
    tick(shop, "a1")
    change(shop.engine, TABLES.deliveries, takeovers=3, is_started=2)
    (queue,) = claim_next(shop, CRON)
    queue.result = RETRY
    shop.store.release([queue])
    tick(shop, "a2")

    (delivery,) = claim_next(shop, CRON)[0].deliveries
    assert (delivery.message.message_id, delivery.takeovers, delivery.crashes) == ("a2", 0, 0)


def test_five_crashes_stop_a_schedule_until_one_replay(new_engine, database, cli, caplog):
    calls = []
    app = an_app(new_engine(), POLLING, events=[Export])
    app.cron("export", DAILY, Export)
    app.subscriber("export", event_type=Export)(calls.append)
    target = ("--database", database.url.render_as_string())

    def fire():
        app.timers.fire([timer.id for timer in app.timers.search().entries])
        assert app.wait_until_idle(PATIENCE)

    with app:
        app.subscribers.named("export").pause()
        fire()
        change(database, TABLES.deliveries, takeovers=5, is_started=4)
        app.subscribers.named("export").resume()
        fire()
        fire()
        assert states(database) == [("FAILED", 1), ("SKIPPED", 0), ("PENDING", 0)]
        assert cli("status --check", *target).code == 1
        assert "wait for a replay or skip" in caplog.text

        assert cli("replay --subscriber export --all --yes", *target).code == 0
        assert app.wait_until_idle(PATIENCE)
        assert len(calls) == 1
        assert cli("status --check", *target).code == 0


@on_every_database
def test_a_waiting_or_crashed_tick_of_a_former_class_is_replaced(shop):
    shop.store.register([attrs.evolve(SHIP, event_type="former")])
    tick(shop, "a1", event_type="former")
    assert not shop.store.has_work([CRON])
    tick(shop, "a2")
    queues = claim_next(shop, CRON)
    assert labels(queues) == "a2"
    finish(shop.store, queues)

    tick(shop, "a3", event_type="former")
    assert claim(shop.store, event_type="former")
    tick(shop, "a4")
    assert not claim_next(shop, CRON), "the former release is still running its tick"
    pass_time(shop.engine)
    assert labels(claim_next(shop, CRON)) == "a4"


def test_a_former_class_with_five_crashes_passes_them_on(shop):
    shop.store.register([attrs.evolve(SHIP, event_type="former")])
    tick(shop, "a1", event_type="former")
    change(shop.engine, TABLES.deliveries, takeovers=5, is_started=4)
    tick(shop, "a2")

    (delivery,) = claim_next(shop, CRON)[0].deliveries

    assert (delivery.message.message_id, delivery.crashes) == ("a2", 4)


def test_a_recurring_job_with_the_key_of_a_cron_job_is_not_its_tick(new_engine):
    calls = []
    app = an_app(new_engine(), POLLING, events=[Export, Bill])
    app.cron("nightly", DAILY, Export)
    app.recurring("bill", DAILY, event=lambda _: Bill(aggregate_id="nightly"), missed="all")
    app.subscriber("nightly", event_type=Export | Bill)(lambda job: calls.append(type(job)))

    with app:
        app.subscribers.named("nightly").pause()
        for timer in sorted(app.timers.search().entries, key=lambda timer: timer.event_type):
            app.timers.fire([timer.id])
            assert app.wait_until_idle(PATIENCE)
        app.subscribers.named("nightly").resume()
        assert app.wait_until_idle(PATIENCE)

    assert calls == [Bill, Export]


def store_old(shop, stored="a1 a2 b1"):
    shop.store.store(events(stored))
    shop.backdate(TABLES.deliveries, "status_at")


def is_stalled(shop):
    return status_of(shop.app).is_stalled


@on_every_database
def test_the_check_fails_until_old_work_succeeds(shop, cli):
    shop.store.store(events("a1 a2 b1"))
    assert not is_stalled(shop)

    store_old(shop)
    (queue, *_) = claim(shop.store)
    result = cli("status --check --database", shop.url)
    assert result.code == 1
    assert "failing; work is due, but nothing has succeeded for 5 min" in result.out
    assert "nothing has succeeded" in cli("doctor --database", shop.url).out

    finish(shop.store, [queue])
    assert (
        cli("status --check --json --database", shop.url).json["subscribers"][0]["stalled"] is False
    )
    shop.backdate(TABLES.deliveries, "status_at")
    assert is_stalled(shop)


def test_only_a_live_claim_of_five_minutes_is_a_long_call(shop):
    store_old(shop)
    claim(shop.store)
    now = dt.datetime.now(dt.UTC)
    change(shop.engine, TABLES.queues, claim_token=new_claim_token(now - 4 * A_MINUTE))
    assert is_stalled(shop)

    change(shop.engine, TABLES.queues, claim_token=new_claim_token(now - 6 * A_MINUTE))
    assert not is_stalled(shop)

    pass_time(shop.engine)
    assert is_stalled(shop)


def test_the_check_passes_between_two_runs(shop, cli):
    store_old(shop, "a1")
    finish(shop.store, claim(shop.store))
    shop.backdate(TABLES.deliveries, "status_at")
    shop.store.store(events("b1"))
    last_run = dt.datetime.now(dt.UTC) - 4 * A_MINUTE
    change(shop.engine, TABLES.subscriptions, served_at=last_run)
    assert cli("status --check --database", shop.url).code == 0

    shop.backdate(TABLES.deliveries, "status_at")
    shop.stop_serving()
    assert not is_stalled(shop), "no worker has run since the work became due"


@pytest.mark.parametrize(("delayed", "expected"), [("step", False), ("reminder", True)])
def test_only_the_events_own_delay_excuses_its_wait(shop, delayed, expected):
    store_old(shop)

    shop.store.register([attrs.evolve(SHIP, event_type=delayed, delay=dt.timedelta(days=365))])

    assert is_stalled(shop) is expected


def test_a_pause_is_not_a_stall(shop):
    store_old(shop)
    shop.ship.pause()
    assert not is_stalled(shop)

    shop.ship.resume()
    shop.store.set_probe("ship", RETRY)
    assert not is_stalled(shop)


@on_every_database
def test_work_is_not_due_during_a_backoff_or_before_its_dependency(shop):
    shop.fail("a1 a2", RETRY)
    shop.backdate(TABLES.deliveries, "status_at")
    assert not is_stalled(shop)
    change(shop.engine, TABLES.deliveries, due_at=dt.datetime.now(dt.UTC) - A_MINUTE)
    assert not is_stalled(shop)
    pass_time(shop.engine)
    assert is_stalled(shop)

    shop.store.register([attrs.evolve(MAIL, depends_on=["ship"])])
    store_old(shop, "b1")
    assert not status_of(shop.app, "mail").is_stalled
    finish(shop.store, claim(shop.store))
    assert not status_of(shop.app, "mail").is_stalled
    shop.backdate(TABLES.deliveries, "status_at")
    assert status_of(shop.app, "mail").is_stalled


def test_a_rate_limit_excuses_everything_but_repeated_crashes(shop, rate_limits, cli):
    store_old(shop)
    turn = {"consumer_group": GROUP, "subscriber": "ship", "last_turn_at": dt.datetime.now(dt.UTC)}
    with shop.engine.begin() as connection:
        connection.execute(sa.insert(rate_limits), turn)
    results = [is_stalled(shop)]
    assert "raise the limit" in cli("doctor --database", shop.url).out
    for _ in range(3):
        assert claim_next(shop, request_for())
        results.append(is_stalled(shop))
        pass_time(shop.engine)

    assert results == [False, False, False, True]


def test_status_compares_the_schedules_whatever_the_roles(new_engine, cli, monkeypatch):
    old = an_app(new_engine(), events=[Export])
    old.subscriber("exports", event_type=Export)(lambda _: None)
    old.cron("export", "0 3 * * *", Export)
    with old:
        pass
    web = an_app(new_engine(), events=[Export], roles=[])
    web.subscriber("exports", event_type=Export)(lambda _: None)
    monkeypatch.setitem(sys.modules, "web", types.SimpleNamespace(app=web))

    (mismatch,) = cli("status --json --app web:app").json["mismatches"]

    assert "export" in mismatch["problem"]
