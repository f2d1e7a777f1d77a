"""A scheduled job replaces only the job that it is meant to replace."""

import datetime as dt
import threading
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.domain.events import MAX_ID_LENGTH
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Job, Router, cancel_job, enqueue
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.test_jobs import Write, commit, writing_router
from tests.support.durable.service import HOUR, an_app, on_every_database, on_postgresql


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


def session_of(app, tenant, **other_schemas):
    schemas = {"tenant": tenant, **other_schemas} if tenant else None
    return orm.Session(app.engine.execution_options(schema_translate_map=schemas))


def schedule_for(app, tenant, key, header="", **other_schemas):
    with session_of(app, tenant, **other_schemas) as session, session.begin():
        job = Write(aggregate_id=key, label="")
        return enqueue(session, job, after=HOUR, headers={"tenant": header or tenant})


def cancel_for(app, tenant, key):
    with session_of(app, tenant) as session, session.begin():
        cancel_job(session, Write, key)


def waiting_ids(app):
    return [entry.id for entry in app.timers.search().entries]


@on_every_database
@pytest.mark.parametrize("change", [schedule_for, cancel_for])
def test_the_job_of_another_tenant_is_neither_replaced_nor_cancelled(app, change):
    job_id = schedule_for(app, "north", 1)

    with pytest.raises(UnitOfWorkError, match=r"'south' would .* key '1', .* 'north' has"):
        change(app, "south", 1)

    assert waiting_ids(app) == [job_id]


@on_every_database
def test_only_one_of_two_concurrent_tenants_gets_a_key(app):
    barrier = threading.Barrier(2)

    @sa.event.listens_for(app.engine, "before_cursor_execute", named=True)
    def together(statement, conn, **_):
        is_first = "INSERT INTO durable_timer" in statement and not conn.info.get("has_waited")
        if is_first and conn.dialect.name != "sqlite":  # which has a single writer
            conn.info["has_waited"] = True
            barrier.wait(20)

    with ThreadPoolExecutor(2) as pool:
        calls = [pool.submit(schedule_for, app, tenant, 1) for tenant in ("north", "south")]

    (accepted,) = [call for call in calls if not isinstance(call.exception(), UnitOfWorkError)]
    assert waiting_ids(app) == [accepted.result()]


def test_the_same_tenant_or_none_may_change_a_job_whatever_its_headers(app):
    schedule_for(app, "north", 1, header="one user")
    schedule_for(app, "north", 1, header="another user", reports="shared")
    cancel_for(app, "north", 1)
    schedule_for(app, "south", 1)
    schedule_for(app, None, 1, header="a script")
    schedule_for(app, "north", 1)
    cancel_for(app, None, 1)
    for tenant in ("north", "south"):
        schedule_for(app, tenant, f"{tenant}/1")

    assert sorted(waiting_keys(app)) == ["north/1", "south/1"]


@on_postgresql
def test_a_search_path_selects_a_tenant_too(app):
    def schedule_in(schema):
        with app.session() as session, session.begin():
            path = session.scalar(sa.text("SHOW search_path"))
            session.execute(sa.text(f"SET LOCAL search_path = {schema}, {path}"))
            enqueue(session, Write(aggregate_id=1, label=""), after=HOUR)

    # Every database has these two schemas.
    schedule_in("information_schema")
    schedule_in("information_schema")
    with pytest.raises(UnitOfWorkError, match="schema 'pg_catalog' would replace"):
        schedule_in("pg_catalog")


class Renamed(Job, name="durable.renamed-write", aliases=("durable.write",)):
    label: str = ""


def test_a_job_is_replaced_and_cancelled_under_its_former_name(app, new_engine):
    keyless = Write(label="")
    commit(app, keyless, *(Write(aggregate_id=key, label="") for key in "ab"), after=HOUR)
    router = Router()
    router.subscriber("writer", event_type=Renamed)(lambda _: None)
    renamed = an_app(new_engine(), routers=[router], roles=[])

    with renamed.session() as session, session.begin():
        enqueue(session, Renamed(aggregate_id="a"), after=HOUR)
        enqueue(session, Renamed(aggregate_id=keyless.aggregate_id), after=HOUR)
        cancel_job(session, Renamed, "b")

    assert {(timer.event_type, timer.aggregate_id) for timer in app.timers.search().entries} == {
        ("durable.renamed-write", "a"),
        ("durable.renamed-write", keyless.aggregate_id),
        ("durable.write", keyless.aggregate_id),
    }
