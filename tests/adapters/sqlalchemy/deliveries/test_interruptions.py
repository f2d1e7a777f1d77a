"""``MessageContext.was_interrupted`` is true after every call that may have been cut off."""

import asyncio
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.late_calls import LateCalls
from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_app import Job, MessageContext, Retry, RetryLater, enqueue
from tests.adapters.sqlalchemy.operations.moving.test_moves import slow_on_servers
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    TABLES,
    Step,
    an_app,
    change,
    on_servers,
    pass_time,
    publish,
    states,
)
from tests.support.durable.store_steps import claim, events
from tests.support.durable.workflow import idle
from tests.support.waiting import eventually

ONCE = Retry(attempts=1)
NO_GRACE = {"durable.shutdown-timeout": "0s"}


class ImportArchive(Job, name="interruptions.import-archive"):
    pass


def store_for_later(app, database, labels):
    """Make events due together, for a subscriber with a delay."""
    with app:
        publish(app, labels)
        idle(app)
    pass_time(database)


def run_next_worker(engine, database):
    """Return ``was_interrupted`` by label, from a worker with one attempt."""
    seen = {}
    app = an_app(engine)

    @app.subscriber("ship", retry=ONCE)
    def ship(event: Step, context: MessageContext):
        seen[event.label] = context.was_interrupted

    pass_time(database)
    with app:
        idle(app)
    return seen


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([ValueError(), RetryLater(MILLISECOND), ConnectionError()], [False] * 4),
        ([BrokerUnavailableError("1", "orders", "down")], [False, True]),
        (
            [asyncio.CancelledError(), ValueError(), RetryLater(MILLISECOND), ConnectionError()],
            [False, True, True, True, True],
        ),
    ],
    ids=["own failures", "outage", "cancellation before own failures"],
)
def test_only_an_interruption_sets_it_and_nothing_clears_it(app, database, errors, expected):
    seen = []

    @app.subscriber("ship", retry=Retry(first_delay=MILLISECOND, pause_on=[ConnectionError]))
    def ship(event: Step, context: MessageContext):
        seen.append(context.was_interrupted)
        if len(seen) <= len(errors):
            raise errors[len(seen) - 1]

    with app:
        publish(app, "a1")
        eventually(lambda: len(seen) == len(expected))
    assert seen == expected


def test_a_timeout_does_not_set_it(app, time_out):
    seen = []

    @app.subscriber("ship", timeout=HOUR, retry=Retry(first_delay=MILLISECOND))
    async def ship(event: Step, context: MessageContext):
        seen.append((context.attempt, context.was_interrupted))
        if context.attempt == 1:
            time_out()
            await asyncio.Event().wait()

    with app:
        publish(app, "a1")
        eventually(lambda: len(seen) == 2)
    assert seen == [(1, False), (2, False)]


@pytest.mark.parametrize(
    ("error", "expected"), [(ValueError(), False), (asyncio.CancelledError(), True)]
)
def test_the_halves_of_a_batch_know_how_it_has_ended(app, database, error, expected):
    seen = {}

    @app.subscriber("ship", delay=HOUR, batch_size=4)
    def ship(batch: list[Step], context: MessageContext):
        seen[" ".join(event.label for event in batch)] = context.was_interrupted
        if len(batch) > 1:
            raise error if len(batch) == 4 else ValueError()

    store_for_later(app, database, "a1 a2 a3 a4")
    with app:
        idle(app)
    assert seen.pop("a1 a2 a3 a4") is False
    assert seen == dict.fromkeys(["a1 a2", "a1", "a2", "a3 a4", "a3", "a4"], expected)


@slow_on_servers
def test_closing_the_loop_marks_the_whole_batch_but_not_its_successor(new_engine, database):
    app = an_app(new_engine(), NO_GRACE)
    batches = []

    @app.subscriber("ship", delay=HOUR, batch_size=2, retry=ONCE)
    async def ship(batch: list[Step]):
        batches.append([event.label for event in batch])
        await asyncio.Event().wait()

    async def serve():
        async with app.lifespan():
            await asyncio.to_thread(eventually, lambda: batches)

    store_for_later(app, database, "a1 a2 a3")
    asyncio.run(serve())
    eventually(lambda: states(database)[0] == ("RETRYING", 0))

    assert batches == [["a1", "a2"]]
    assert run_next_worker(new_engine(), database) == {"a1": True, "a2": True, "a3": False}


@pytest.mark.parametrize("has_exited", [False, True])
def test_a_thread_that_outlasts_a_shutdown_sets_it(
    new_engine, database, wake, monkeypatch, has_exited
):
    if has_exited:
        monkeypatch.setattr(LateCalls, "start", lambda _: None)  # nothing releases the claim
    app = an_app(new_engine(), NO_GRACE)
    has_started = threading.Event()

    @app.subscriber("ship", delay=HOUR, retry=ONCE)
    def ship(event: Step):
        has_started.set()
        wake.wait(30)
        raise RuntimeError("the client is closed")

    store_for_later(app, database, "a1")
    with app:
        assert has_started.wait(30)
    wake.set()
    eventually(lambda: has_exited or states(database) == [("RETRYING", 0)])

    assert run_next_worker(new_engine(), database) == {"a1": True}


def test_skipping_an_event_marks_the_rest_of_its_batch(new_engine, database, wake):
    app = an_app(new_engine(), {"durable.lease": "1s"})
    seen = []

    @app.subscriber("ship", delay=HOUR, batch_size=2)
    def ship(batch: list[Step], context: MessageContext):
        seen.append((batch, context.was_interrupted))
        if len(batch) == 2:
            wake.wait(30)

    store_for_later(app, database, "a1 b1")
    with app:
        eventually(lambda: seen)
        skipped, other = seen[0][0]
        app.subscribers.named("ship").skip([skipped.event_id], by="ops", reason="hangs")
        eventually(lambda: len(seen) == 2)
        wake.set()
    assert seen[1] == ([other], True)


@on_servers
def test_a_release_waits_until_it_can_mark_a_locked_delivery(new_store, engine, database):
    store = new_store(engine)
    store.store(events("a1"))
    (queue,) = claim(store)
    queue.interrupted_end = 1

    with database.begin() as handler:
        handler.execute(sa.select(TABLES.deliveries).with_for_update())
        assert store.release([queue]) == [queue]
    assert store.release([queue]) == []

    assert claim(store)[0].deliveries[0].takeovers == 1


@on_servers
def test_an_attempt_that_is_refunded_after_an_outage_sets_it(
    new_store, engine, database, monkeypatch
):
    store = new_store(engine)
    store.store(events("a1"))
    (queue,) = claim(store)
    queue.result = DeliveryResult(status=DeliveryStatus.FAILED, counted=True)
    monkeypatch.setattr(type(store._outages), "occurred_within", lambda *_: True)

    store.release([queue])

    assert states(database, "takeovers = 1") == [("RETRYING", 0)]


def test_an_operator_runs_a_refused_job_again_by_cancelling_it_first(new_engine, database):
    app = an_app(new_engine(), events=[ImportArchive])
    imported = []

    @app.subscriber("import", delay=HOUR, retry=ONCE)
    def import_archive(job: ImportArchive, context: MessageContext):
        if context.was_interrupted:
            raise RuntimeError("an earlier run was interrupted")
        imported.append(job.event_id)

    def work():
        for _ in range(2):  # the first round may only store the delivery
            pass_time(database)
            with app:
                idle(app)

    with app:
        with app.session() as session, session.begin():
            job_id = enqueue(session, ImportArchive())
        idle(app)
    change(database, TABLES.queues, claimed=1, claim_token="a killed worker")
    work()
    assert app.jobs.find(job_id).outcome == "failed"

    assert app.subscribers.named("import").replay([job_id]) == 1
    work()
    assert app.jobs.find(job_id).outcome == "failed"

    assert app.jobs.cancel([job_id], by="ops", reason="cleaned up").cancelled == (job_id,)
    copy_id = app.jobs.run_again(job_id, by="ops")
    work()
    assert imported == [copy_id]
