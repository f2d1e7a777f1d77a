"""The ticks of a cron job never overlap, and a failed one stops no later one."""

import datetime as dt
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Job, Retry, Router, enqueue
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.orjson.test_job_payloads import NAIVE, Changes, Update
from tests.adapters.sqlalchemy.deliveries.test_option_pairs import OPTIONS
from tests.broker_suites.durable_brokers import Service
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    rows,
    states,
    timer_rows,
)
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)
POLLING = {"durable.poll-interval": "100ms", "outbox.poll-interval": "100ms"}
REJECTED_OPTIONS = ["condition", "unordered"]
OPTIONS_IN_CI = ["batch_size", "fair_by", "latest_only", "retry"]
ALLOWED_OPTIONS = [
    pytest.param(option, marks=[] if option in OPTIONS_IN_CI else [pytest.mark.slow])
    for option in sorted(OPTIONS.keys() - REJECTED_OPTIONS - {"depends_on"})  # the start rejects it
]
# No tick is due while a test runs, unless the test fires it or advances the tester's clock.
DAILY = f"0 {(dt.datetime.now(dt.UTC).hour + 12) % 24} * * *"
DAY = 24 * HOUR


class Sweep(Job, name="cron.sweep"):
    label: str = "tick"


def sweep_at(_tick):
    return Sweep()


def new_router(outage=(), **options):
    """Return a router whose subscriber writes a note, or fails while ``outage`` is not empty."""
    router = Router()

    def sweep(job: Sweep, session: orm.Session):
        if outage:
            raise ConnectionError("the service is down")
        session.add(Note(label=job.label))

    def sweep_all(jobs: list[Sweep], session: orm.Session):
        for job in jobs:
            sweep(job, session)

    handler = sweep_all if "batch_size" in options else sweep
    router.subscriber("sweep", **({"retry": ONCE} | options))(handler)
    return router


def statuses(engine):
    return [status for status, _ in states(engine, "subscriber = 'sweep'")]


def fire(app):
    """Fire the only schedule as an operator does, and wait for the tick's delivery."""
    count = len(statuses(app.engine))
    ((timer_id,),) = timer_rows(app.engine, "message_id")
    app.timers.fire([timer_id])
    eventually(lambda: len(statuses(app.engine)) > count)


def check_slow_failing_tick(first, second):
    release = threading.Event()
    started = []

    def sweep(job: Sweep):
        started.append(job)
        if len(started) == 1:
            release.wait(60)
            raise ConnectionError("the service is down")

    for app in (first, second):
        app.cron("nightly", DAILY, sweep_at)
        app.subscriber("sweep", concurrency=3, retry=ONCE)(sweep)
    with first, second:
        try:
            fire(first)
            eventually(lambda: started)
            fire(second)
            fire(first)
            assert len(started) == 1
        finally:
            release.set()
        eventually(lambda: statuses(first.engine) == ["SKIPPED", "SKIPPED", "DONE"])
    assert [job.aggregate_id for job in started] == ["nightly", "nightly"]


@on_every_database
def test_ticks_wait_for_a_running_one_and_replace_a_failed_one(new_engine, caplog):
    check_slow_failing_tick(*(an_app(new_engine(), POLLING, events=[Sweep]) for _ in range(2)))

    assert "the next tick replaces it" in caplog.text


@pytest.mark.service("redis")
def test_ticks_behave_alike_with_a_broker(tmp_path):
    service = Service("redis", tmp_path)

    check_slow_failing_tick(
        *(service.application(events=[Sweep], settings=POLLING) for _ in range(2))
    )


@on_every_database
def test_only_the_ticks_of_one_cron_job_replace_each_other(new_engine, database):
    outage = [True]
    router = new_router(outage)
    router.cron("class", DAILY, Sweep)
    router.cron("instance", DAILY, Sweep(label="instance"))
    app = an_app(new_engine(), routers=[router])
    router.cron("late", DAILY, lambda _: Sweep(label="late"))
    app.recurring("every", DAILY, event=Sweep(aggregate_id="every", label="blocked"), missed="all")

    with OutboxTester(app) as tester:
        tester.advance(DAY, raise_errors=False)
        outage.clear()
        with app.session() as session, session.begin():
            for label in ("first", "second"):
                enqueue(session, Sweep(aggregate_id="class", label=label))
        tester.advance(DAY, raise_errors=False)

    assert sorted(notes(database)) == ["first", "instance", "late", "second", "tick"]


@pytest.mark.parametrize("latest_only", [False, True])
@pytest.mark.parametrize("keeps_class", [False, True])
def test_a_dead_tick_is_replaced_after_its_class_has_changed(
    new_engine, database, keeps_class, latest_only
):
    old = an_app(new_engine(), POLLING, routers=[new_router([True])])
    old.cron("nightly", DAILY, Sweep)
    with old:
        fire(old)
        eventually(lambda: statuses(database) == ["FAILED"])
    with database.begin() as connection:
        connection.execute(sa.text("DELETE FROM durable_timer"))

    received = []
    routers = [new_router([True])] if keeps_class else []
    new = an_app(new_engine(), POLLING, events=[Update], routers=routers)
    new.subscriber("sweep", event_type=Update, latest_only=latest_only)(received.append)
    new.cron("nightly", DAILY, Update(changes=Changes()))
    with new:
        fire(new)
        eventually(lambda: statuses(database) == ["SKIPPED", "DONE"])
    assert len(received) == 1


def test_a_tick_does_not_replace_a_recurring_event_with_its_key(new_engine, database):
    app = an_app(new_engine(), routers=[new_router()])
    app.subscriber("sweep", event_type=Step, retry=ONCE)(lambda _: 1 / 0)
    app.cron("nightly", DAILY, Sweep)
    app.recurring("report", DAILY, event=Step(aggregate_id="nightly", label=""))

    with OutboxTester(app) as tester:
        tester.advance(2 * DAY, raise_errors=False)
        assert states(database, "event_type = 'durable.step'") == [("FAILED", 1), ("PENDING", 0)]


def test_only_the_latest_tick_can_be_run_again(new_engine, database):
    app = an_app(new_engine(), POLLING, routers=[new_router()])
    app.cron("nightly", DAILY, Sweep)
    with app:
        for _ in range(2):
            fire(app)
            assert app.wait_until_idle(PATIENCE)
        (first,), (last,) = rows(database, "SELECT message_id FROM durable_delivery ORDER BY id")

        with pytest.raises(SubscriptionError, match=f"replace the later job {last}"):
            app.jobs.run_again(first, by="ann")
        assert app.jobs.run_again(last, by="ann")

        enqueued = [Sweep(aggregate_id="nightly"), Sweep(aggregate_id="nightly")]
        with app.session() as session, session.begin():
            for job in enqueued:
                enqueue(session, job)
        assert app.wait_until_idle(PATIENCE)
        assert app.jobs.run_again(enqueued[0].event_id, by="ann"), "it replaces nothing"


@pytest.mark.parametrize("option", ALLOWED_OPTIONS)
def test_a_failed_tick_is_replaced_with_each_subscriber_option(option, new_engine, database):
    outage = [True]
    arguments = OPTIONS[option].arguments
    if option == "retry":  # still waiting for its retry at the next tick
        arguments = {"retry": Retry(first_delay=9 * DAY, max_delay=9 * DAY)}
    router = new_router(outage, **arguments)
    router.cron("nightly", DAILY, sweep_at)
    # Some options add tables, which must not reach the metadata that other tests share.
    metadata = sa.MetaData()
    app = an_app(new_engine(), routers=[router], metadata=metadata)
    metadata.create_all(database)

    with OutboxTester(app) as tester:
        tester.advance(DAY, raise_errors=False)
        outage.clear()
        tester.advance(DAY, raise_errors=False)

        assert (statuses(database), notes(database)) == (["SKIPPED", "DONE"], ["tick"])


@pytest.mark.parametrize("option", REJECTED_OPTIONS)
def test_the_other_options_are_rejected_in_either_order(option, new_engine):
    subscribers = new_router(**OPTIONS[option].arguments)
    schedules = Router()
    schedules.cron("nightly", DAILY, Sweep)

    for routers in ([subscribers, schedules], [schedules, subscribers]):
        with pytest.raises(SubscriptionError, match=r"runs cron job 'nightly'.*remove"):
            an_app(new_engine(), routers=routers)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"job": Step}, "expected a Job.*app.recurring"),
        ({"job": Sweep(aggregate_id="shop")}, "remove aggregate_id"),
        ({"job": Update}, "Update has no subscriber"),
        ({"job": lambda: None}, "job must be a job"),
        ({"cron": "daily"}, "cron job 'nightly': expected a cron expression"),
        ({"timezone": "Berlin"}, "IANA name"),
        ({"name": "taken"}, "declared twice"),
    ],
)
def test_invalid_arguments_are_rejected_with_the_fix(new_engine, arguments, message):
    app = an_app(new_engine(), routers=[new_router()])
    app.recurring("taken", DAILY, event=Sweep)

    with pytest.raises(ConfigurationError, match=message):
        app.cron(**({"name": "nightly", "cron": DAILY, "job": Sweep} | arguments))


def test_a_function_cannot_change_the_class_of_its_job(new_engine):
    jobs = [Update(changes=Changes()), Sweep()]
    app = an_app(new_engine(), events=[Update], routers=[new_router()])
    app.cron("nightly", DAILY, lambda _: jobs.pop())

    with OutboxTester(app) as tester, pytest.raises(RuntimeError, match="for each job class"):
        tester.advance(DAY)


def test_it_needs_an_application_that_has_not_started(new_engine):
    router = new_router()

    with an_app(new_engine(), routers=[router]), pytest.raises(ConfigurationError, match="start"):
        router.cron("nightly", DAILY, Sweep)


def warnings_at_start(app, caplog):
    caplog.clear()
    with app:
        return [record.message for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    ("job", "problem"), [(Sweep, "would stop all later ticks"), (sweep_at, "could overlap")]
)
def test_a_recurring_job_that_could_stop_or_overlap_fails_the_start(new_engine, job, problem):
    app = an_app(new_engine(), routers=[new_router()])
    app.recurring("nightly", DAILY, event=job)

    with pytest.raises(ConfigurationError, match=f"{problem}.*router.cron"):
        app.start()

    (finding,) = [finding for finding in app.diagnose() if problem in finding.problem]
    assert finding.severity == "error"


@pytest.mark.parametrize(
    ("job", "options", "missed"),
    [
        (Sweep, {}, "all"),
        (sweep_at, {"latest_only": True}, "latest"),
        (sweep_at, {"ordered": False}, "latest"),
    ],
)
def test_a_recurring_job_starts_with_a_choice(new_engine, caplog, *, job, options, missed):
    app = an_app(new_engine(), routers=[new_router(**options)])
    app.recurring("nightly", DAILY, event=job, missed=missed)

    assert warnings_at_start(app, caplog) == []


def test_cron_rejects_only_a_dependency_that_can_skip_a_tick(new_engine, caplog):
    router = new_router()
    router.cron("nightly", DAILY, sweep_at)
    assert warnings_at_start(an_app(new_engine(), routers=[router]), caplog) == []

    router.subscriber("report", event_type=Sweep, depends_on=["sweep"])(lambda _: None)
    with pytest.raises(ConfigurationError, match="'report' can run although 'sweep' has failed"):
        an_app(new_engine(), routers=[router]).start()


@pytest.mark.parametrize("latest_only", [True, False])
def test_recurring_gives_ticks_a_key_only_if_none_can_block(new_engine, database, latest_only):
    app = an_app(new_engine(), routers=[new_router(latest_only=latest_only, ordered=latest_only)])
    app.recurring("nightly", DAILY, event=sweep_at)

    with OutboxTester(app) as tester:
        tester.advance(DAY)
        ((key,),) = rows(database, "SELECT aggregate_id FROM durable_delivery")

    assert (key == "nightly") is latest_only


@on_every_database
def test_arguments_arrive_as_sent_in_ticks_and_in_enqueued_jobs(new_engine):
    changes = Changes(opens_at=NAIVE)
    received = []
    app = an_app(new_engine(), events=[Update])
    app.cron("nightly", DAILY, Update(changes=changes))

    @app.subscriber("update")
    def update(job: Update):
        received.append(job.changes.model_dump(exclude_unset=True))

    with OutboxTester(app) as tester:
        with app.session() as session, session.begin():
            enqueue(session, Update(changes=changes))
            enqueue(session, Update(changes=changes), after=HOUR)
        tester.advance(DAY)

    assert received == [{"opens_at": NAIVE}] * 3
