"""A scheduled job replaces only the job that it is meant to replace."""

import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
from sqlalchemy import orm

from pragmatic_ddd.domain.events import MAX_ID_LENGTH
from pragmatic_ddd_app import Router, cancel_job, enqueue
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.durable.service import HOUR, an_app, on_every_database


@pytest.fixture
def app(new_engine):
    app = an_app(new_engine(), routers=[writing_router()], roles=[], propagate=["tenant"])
    yield app
    app.store.close()


def waiting_keys(app):
    return [entry.aggregate_id for entry in app.timers.search().entries]


@on_every_database
def test_every_use_of_a_keyless_job_waits_and_the_first_keeps_its_key(app):
    job = Write(label="reminder")
    commit(app, job, attrs.evolve(job, label="copy"), after=HOUR)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda hours: commit(app, job, after=hours * HOUR), (2, 3)))
    keys = set(waiting_keys(app))
    assert len(keys) == 4

    with app.session() as session, session.begin():
        cancel_job(session, Write, job.aggregate_id)

    assert keys - set(waiting_keys(app)) == {job.aggregate_id}


def test_cancelling_and_enqueuing_moves_a_keyless_job(app):
    job = Write(label="reminder")
    commit(app, job, after=HOUR)
    with app.session() as session, session.begin():
        cancel_job(session, Write, job.aggregate_id)
        enqueue(session, job, after=5 * HOUR)

    (entry,) = app.timers.search().entries
    assert entry.due_at > dt.datetime.now(dt.UTC) + 4 * HOUR


@pytest.mark.parametrize("delay", [None, HOUR])
def test_all_copies_from_a_handler_run_even_with_latest_only(new_engine, delay):
    router = Router()
    labels = []

    @router.subscriber("writer", latest_only=True)
    def write(job: Write, session: orm.Session) -> None:
        labels.append(job.label)
        if job.label == "a":
            for label in "bcd":
                enqueue(session, attrs.evolve(job, label=label), after=delay)

    app = an_app(new_engine(), routers=[router])
    with OutboxTester(app) as outbox:
        commit(app, Write(label="a"))
        outbox.deliver()
        outbox.advance(2 * HOUR)
        outbox.deliver()

    assert sorted(labels) == list("abcd")


def test_copies_do_not_supersede_their_pending_original(new_engine):
    router = Router()
    keys = {}

    @router.subscriber("writer", latest_only=True, delay=2 * HOUR)
    def write(job: Write) -> None:
        keys[job.label] = job.aggregate_id

    app = an_app(new_engine(), routers=[router])
    job = Write(label="original")
    with OutboxTester(app) as outbox:
        commit(app, job, attrs.evolve(job, label="new id", event_id="copy"))
        commit(app, attrs.evolve(job, label="long id", event_id="e" * MAX_ID_LENGTH))
        commit(app, attrs.evolve(job, label="delayed"), after=HOUR)
        outbox.advance(4 * HOUR)
        outbox.deliver()

    # Handlers see the original key, so a job that schedules itself again can still be cancelled.
    assert keys == dict.fromkeys(["original", "new id", "long id", "delayed"], job.aggregate_id)


def schedule_for(app, tenant, key, *, is_translated=True):
    options = {"schema_translate_map": {"tenant": tenant}} if is_translated else {}
    with orm.Session(app.engine.execution_options(**options)) as session, session.begin():
        enqueue(session, Write(aggregate_id=key, label=""), after=HOUR, headers={"tenant": tenant})


@on_every_database
def test_replacing_the_job_of_another_tenant_warns_once(app, caplog):
    schedule_for(app, "north", 1)
    schedule_for(app, "north", 1)
    schedule_for(app, "south", 2)
    schedule_for(app, "north", 2, is_translated=False)
    assert "replaces" not in caplog.text

    schedule_for(app, "south", 1)
    schedule_for(app, "north", 1)

    assert caplog.text.count("job durable.write with the key '1' replaces") == 1
