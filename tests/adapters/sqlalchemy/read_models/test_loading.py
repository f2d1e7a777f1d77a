import asyncio
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import ClaimLostError, SubscriptionError
from pragmatic_ddd.ports.outbox_copy import CopyRequest
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.adapters.app.handlers.test_handler_timeouts import ASYNC_DRIVERS
from tests.adapters.sqlalchemy.read_models.journal import (
    ARCHIVE,
    LONG_AGO,
    OUTBOX,
    STATES,
    TABLES,
    Note,
    a_loader,
    add_note,
    archive,
    run,
    service,
    store_live,
)
from tests.support.durable.service import (
    GROUP,
    HOUR,
    PATIENCE,
    Echo,
    Step,
    change,
    notes,
    on_every_database,
    on_postgresql,
    on_servers,
    publish,
    record,
    rows,
)
from tests.support.waiting import eventually

FAR_AHEAD = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)


def after_batch(database, action, loaded=2):
    """Return a function for a loader's pauses that acts once, when that many events are loaded."""
    pending = [action]

    def on_pause():
        is_time = pending and rows(database, "SELECT done FROM durable_read_model") == [(loaded,)]
        return pending.pop()() if is_time else None

    return on_pause


@on_every_database
def test_new_read_model_gets_archived_sent_and_live_events(database, new_engine, app):
    earlier = service(new_engine(), handler=None)
    run(earlier, "a1 b1 a2")
    archive(earlier)
    with earlier:
        publish(earlier, "a3")
        publish(earlier, "a0", Echo)
        assert earlier.wait_until_idle(PATIENCE)
    store_live(app, "a4 b2")

    run(app, "a5 c1")

    assert notes(database, "a") == ["a1", "a2", "a3", "a4", "a5"]
    assert notes(database, "b") + notes(database, "c") == ["b1", "b2", "c1"]
    assert rows(database, "SELECT count(*) FROM durable_delivery WHERE subscriber = 'mail'") == [
        (8,)
    ]


@on_every_database
def test_rebuild_on_an_async_engine(database, app):
    async def add_notes(events: list[Step], session: AsyncSession) -> None:
        session.add_all(Note(label=f"{event.label}!") for event in events)

    async def rebuild():
        name = database.dialect.name
        url = database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")
        fixed = service(create_async_engine(url), add_notes, batch_size=10)
        async with fixed.lifespan():
            await asyncio.to_thread(fixed.read_models.rebuild, "journal")
            assert await asyncio.to_thread(fixed.wait_until_idle, PATIENCE)

    run(app, "a1 a2 a3")
    asyncio.run(rebuild())

    assert notes(database) == ["a1!", "a2!", "a3!"]


def test_restart_loads_nothing(database, app):
    run(app, "a1")
    change(database, Note.__table__, label="kept")

    run(app)

    assert notes(database) == ["kept"]


@on_every_database
def test_event_during_a_load_follows_the_past_ones(database, app, transactions):
    store_live(app, "a1 a2 a3")

    assert a_loader(app, transactions, after_batch(database, lambda: store_live(app, "a4"))).run()
    run(app)

    assert notes(database) == ["a1", "a2", "a3", "a4"]


def test_unsent_row_is_loaded_and_skipped_row_is_not(database, new_engine, app):
    run(service(new_engine(), handler=None), "a1 a2 a3")
    change(database, OUTBOX, OUTBOX.c.id == 2, status="SKIPPED")
    store_live(app)
    change(database, OUTBOX, OUTBOX.c.id == 3, status="PROCESSING")

    assert app.read_models.rebuild("journal", dry_run=True).events == 2


@on_every_database
def test_event_behind_a_dead_letter_is_applied_once_when_it_is_sent(database, app):
    with app.session() as session, session.begin():
        record(app, session, "a0", Echo)
        record(app, session, "a1 b1")
    change(database, OUTBOX, due_at=LONG_AGO, created_at=LONG_AGO)
    change(database, OUTBOX, OUTBOX.c.id == 1, status="FAILED")
    [(dead_letter,)] = rows(database, "SELECT message_id FROM outbox_message WHERE id = 1")
    with app:
        eventually(lambda: "b1" in notes(database))
        eventually(lambda: app.read_models.status("journal").phase == "READY")
    with database.begin() as connection:  # as after durable.retention
        connection.execute(sa.delete(TABLES.deliveries))

    app.operations.skip([dead_letter], by="ops", reason="too large")
    run(app)

    assert sorted(notes(database)) == ["a1", "b1"]


def test_unsent_events_are_left_out_although_another_subscriber_has_them(database, app):
    store_live(app, "a1 a2 a3")
    change(database, OUTBOX, OUTBOX.c.id > 1, status="PENDING", sent_at=None)
    with database.begin() as connection:
        connection.execute(sa.delete(TABLES.deliveries).filter_by(subscriber="journal"))

    assert app.read_models.rebuild("journal", dry_run=True).events == 1


@pytest.mark.parametrize(
    ("resent_id", "has_deliveries"),
    [(2, True), (1, False)],
    ids=["its next copy will be dropped", "a later event follows it"],
)
def test_event_that_waits_to_be_sent_again_is_loaded(database, app, resent_id, has_deliveries):
    run(app, "a1 a2")
    change(database, OUTBOX, due_at=LONG_AGO, created_at=LONG_AGO)
    change(database, OUTBOX, OUTBOX.c.id == resent_id, status="PENDING", sent_at=None)
    if not has_deliveries:
        with database.begin() as connection:
            connection.execute(sa.delete(TABLES.deliveries))

    assert app.read_models.rebuild("journal").events == 2
    run(app)

    assert notes(database) == ["a1", "a2"]


def test_message_that_was_stored_twice_keeps_its_first_position(database, app):
    run(app, "a1 a2")
    archive(app)
    with database.begin() as connection:
        first = connection.execute(sa.select(ARCHIVE).filter_by(id=1)).mappings().one()
        connection.execute(sa.insert(ARCHIVE).values({**first, "id": 3}))

    app.read_models.rebuild("journal")
    run(app)

    assert notes(database) == ["a1", "a2"]


def restart(database):
    change(database, STATES, claim_token=None)


def finish_a_delivery(database):
    change(database, TABLES.deliveries, status="DONE", seq=None, status_at=dt.datetime.now(dt.UTC))


def claim_a_queue(database):
    change(database, TABLES.queues, claimed=1, claim_token="late", due_at=FAR_AHEAD)


@pytest.mark.parametrize(
    ("disturb", "loaded", "reason"),
    [
        (lambda _: True, 2, "shutting down"),
        (restart, 2, "replaced"),
        (restart, 3, "replaced"),
        (lambda database: change(database, STATES, done=0), 2, "lost a batch"),
        (lambda database: change(database, TABLES.subscriptions, is_paused=0), 2, "resumed"),
        (claim_a_queue, 2, "has claimed"),
        (claim_a_queue, 3, "has handled"),
        (finish_a_delivery, 3, "has handled"),
    ],
)
def test_disturbed_load_keeps_the_tables_and_starts_again(
    database, app, transactions, *, disturb, loaded, reason
):
    run(app, "a1 a2 a3")
    change(database, Note.__table__, label="old")
    app.read_models.rebuild("journal")

    with pytest.raises(ClaimLostError, match=reason):
        a_loader(app, transactions, after_batch(database, lambda: disturb(database), loaded)).run()
    assert notes(database) == ["old"] * 3
    for table in (STATES, TABLES.queues):
        change(database, table, due_at=LONG_AGO)
    run(app)

    assert notes(database) == ["a1", "a2", "a3"]


def test_only_one_loader_has_the_lease_and_renews_it(database, app, transactions):
    store_live(app, "a1 a2 a3")
    rival = a_loader(app, transactions)
    outcomes = []

    def compete():
        change(database, STATES, due_at=LONG_AGO)
        loader.renew()
        rival.release(-HOUR)
        outcomes.append(rival.run())

    loader = a_loader(app, transactions, after_batch(database, compete))

    assert loader.run()
    assert [*outcomes, rival.run()] == [False, False]


def test_load_waits_for_a_running_handler(database, app, transactions):
    store_live(app, "a1")
    claim_a_queue(database)

    with pytest.raises(ClaimLostError, match="shutting down"):
        a_loader(app, transactions, iter([False, False, False, True]).__next__).run()

    assert app.read_models.status("journal").summary == "is reading its past events"


@on_servers
def test_load_names_the_transaction_of_a_frozen_handler(database, app, transactions):
    store_live(app, "a1")

    with database.begin() as frozen:
        frozen.execute(sa.update(TABLES.deliveries).values(is_started=1))
        with pytest.raises(SubscriptionError, match="unresponsive process"):
            a_loader(app, transactions, lease=dt.timedelta()).run()


def test_deploy_never_empties_a_table(database, app, transactions):
    store_live(app, "a1")
    with database.begin() as connection:
        connection.execute(sa.insert(Note).values(label="precious"))

    with pytest.raises(SubscriptionError, match=r"notes already has rows.* rebuild journal"):
        a_loader(app, transactions).run()

    assert notes(database) == ["precious"]


def test_converted_subscriber_continues_without_a_load(database, new_engine, app):
    earlier = service(new_engine(), handler=None)
    run(earlier, "a1")
    earlier.subscriber("journal")(add_note)
    run(earlier, "a2")

    run(app, "a3")

    assert notes(database) == ["a2", "a3"]


@on_postgresql
def test_a_load_waits_for_a_copy_that_began_before_the_read_model_existed(
    new_engine, database, transactions
):
    earlier = service(new_engine(), None)
    run(earlier)
    publish(earlier, "a1")
    store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR, outbox=OUTBOX)
    app = service(new_engine())

    with database.connect() as copying:
        assert store.copy_in(copying, CopyRequest(limit=1, max_bytes=1), (), HOUR).event_types
        app.start(roles=[])
        app.shutdown()
        assert a_loader(app, transactions, on_pause=copying.commit).run()
        copying.commit()
    run(app)

    assert notes(database) == ["a1"]
