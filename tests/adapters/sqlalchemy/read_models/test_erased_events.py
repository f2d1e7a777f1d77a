"""Events that have left the history must not reach a read model by another way."""

import concurrent.futures
import uuid

import pytest
import sqlalchemy as sa

from tests.adapters.sqlalchemy.read_models.journal import (
    LONG_AGO,
    OUTBOX,
    STATES,
    TABLES,
    Base,
    Note,
    a_loader,
    add_note,
    archive,
    run,
    store_live,
)
from tests.adapters.sqlalchemy.read_models.test_loading import after_batch
from tests.adapters.sqlalchemy.read_models.test_rebuilding import delete
from tests.support import servers
from tests.support.durable.service import (
    PATIENCE,
    an_app,
    change,
    notes,
    on_every_database,
    on_servers,
    record,
    rows,
)
from tests.support.waiting import eventually


@pytest.fixture
def statements():
    """The statements that any engine starts on the table of read models."""

    def note(_connection, _cursor, statement, *_):
        if STATES.name in statement:
            started.append(statement)

    started = []
    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    yield started
    sa.event.remove(sa.Engine, "before_cursor_execute", note)


def erase(app, aggregate_id):
    app.history.erase("order", aggregate_id, by="ops", reason="asked")


@on_every_database
def test_load_continues_without_the_events_that_are_erased_meanwhile(database, app, transactions):
    run(app, "a1 a2 b1 b2")
    archive(app)
    run(app, "a3")
    app.read_models.rebuild("journal")

    assert a_loader(app, transactions, after_batch(database, lambda: erase(app, "a"))).run()

    content = "SELECT DISTINCT payload, headers FROM durable_delivery WHERE aggregate_id = 'a'"
    assert rows(database, content) == [(None, None)]
    assert rows(database, "SELECT count(*) FROM durable_queue") == [(1,)]
    run(app)
    assert notes(database) == ["b1", "b2"]


@pytest.mark.slow
@on_servers
def test_erasure_waits_for_the_batch_that_is_being_loaded(database, app, statements):
    run(app, "a1")
    change(database, STATES, claim_token="loader")

    with concurrent.futures.ThreadPoolExecutor() as threads, database.begin() as batch:
        batch.execute(sa.select(STATES).with_for_update())
        statements.clear()
        erasure = threads.submit(erase, app, "a")
        eventually(lambda: erasure.done() or any("FOR UPDATE" in text for text in statements))
        batch.execute(sa.update(TABLES.deliveries).values(payload="{}"))
    erasure.result()

    assert rows(database, "SELECT DISTINCT payload FROM durable_delivery") == [(None,)]


def test_events_after_an_erasure_are_applied(database, app):
    run(app, "a1 a2")
    erase(app, "a")
    run(app, "a3")

    assert app.read_models.rebuild("journal").events == 1
    run(app, "a4")

    assert notes(database) == ["a3", "a4"]


@pytest.mark.service("redis")
def test_new_read_model_drops_the_brokers_copy_of_an_erased_event(database, new_engine):
    name = f"erased-{uuid.uuid4().hex}"
    broker = {"broker": servers.redis_url(), "topic": name, "group": name}
    app = an_app(new_engine(), metadata=Base.metadata, archive=True, **broker)
    run(app, "a1 b1")
    erase(app, "a")
    app.read_model("journal", tables=[Note])(add_note)

    with app:
        assert app.wait_until_idle(PATIENCE)
        with app.session() as session, session.begin():
            record(app, session, "a2")
        app.wait_until_handled(app.committed_events(session), "journal", timeout=PATIENCE)

    assert sorted(notes(database)) == ["a2", "b1"]


def test_partial_rebuild_does_not_apply_a_purged_event_after_later_ones(database, app):
    store_live(app, "a1 a2")
    delete(database, OUTBOX, OUTBOX.c.payload.contains('"a1"'))

    app.read_models.rebuild("journal", partial=True)
    run(app)

    assert notes(database) == ["a2"]


def test_other_work_needs_no_write_access_to_the_table_of_read_models(database, app, statements):
    run(app, "a1")
    change(database, TABLES.subscriptions, served_at=LONG_AGO)
    statements.clear()

    erase(app, "a")
    app.subscribers.named("mail").remove()

    assert {statement.split()[0] for statement in statements} == {"SELECT"}
