"""A service's own events and jobs while Kafka Connect is down. The tests confirm rows for it."""

import contextlib
import datetime as dt
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import OutboxStatus
from pragmatic_ddd_cdc import CdcError
from pragmatic_ddd_cdc.dropped_rows import DroppedRows
from pragmatic_ddd_cdc.properties import Drift
from pragmatic_ddd_cdc.transforms import published_names
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from pragmatic_ddd_sqlalchemy.store import cdc
from tests.adapters.cdc.service import (
    Audited,
    Changed,
    Invoice,
    Mail,
    Service,
    Ship,
    changes,
    commit,
    mails,
)
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.shops.kafka import unique
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("kafka")
on_every_server = pytest.mark.parametrize("service", EVERY_DATABASE[1:], indirect=True)
on_one_server = pytest.mark.parametrize("service", EVERY_DATABASE[1:2], indirect=True)


@pytest.fixture
def service(request, tmp_path):
    with own_database(request.param, tmp_path) as url, socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))  # nothing listens on it
        settings = {"cdc.connect-url": f"http://127.0.0.1:{reserved.getsockname()[1]}"}
        engine = sa.create_engine(url)
        with contextlib.closing(Service(engine, unique("shop"), settings)) as service:
            yield service
        engine.dispose()


def own_work_of(app):
    return app._lifecycle.runtime.durable.own_work


def rows_of(app):
    """Return the rows as the application's confirmation sees them."""
    return app.store.cdc.internals.storing_with(own_work_of(app))


def confirm(app, *message_ids):
    rows = rows_of(app)
    return rows.confirm(rows.confirmable_ids(message_ids))


def stored_ids(app):
    query = "SELECT message_id FROM durable_delivery WHERE subscriber = 'journal' ORDER BY id"
    with app.engine.connect() as connection:
        return connection.exec_driver_sql(query).scalars().all()


def execute(app, statement):
    with app.engine.begin() as connection:
        connection.exec_driver_sql(statement)


@on_every_server
def test_a_confirmed_row_follows_the_earlier_rows_of_its_aggregate(service, monkeypatch):
    monkeypatch.setattr(cdc, "_ROWS_PER_SCAN", 2)
    monkeypatch.setattr(cdc, "_MESSAGES_IN_MEMORY", 2)
    with service.app() as app:
        commit(service.app("switching"), *changes(1))
        commit(app, *changes(2), *changes(9, of="other"), *changes(3, 4))
        assert stored_ids(app) == []

        assert confirm(app, "1-3") == 1

        assert stored_ids(app) == ["1-1", "1-2", "1-3"]
        assert confirm(app, "1-1", "1-2", "1-4", "other-9") == 4
        assert stored_ids(app) == ["1-1", "1-2", "1-3", "other-9", "1-4"]
        assert [step for step in service.steps(Changed, 5) if step != 9] == [1, 2, 3, 4]


@on_one_server
@pytest.mark.parametrize("is_requeued", [False, True])
def test_a_row_that_is_inserted_again_keeps_its_position_for_own_subscribers(service, is_requeued):
    with service.app() as app:
        commit(app, *changes(1, 2))
        first, _ = app.store.cdc.waiting_ids()
        if is_requeued:  # as by a relay, whose send failed before the switch
            execute(
                app,
                "UPDATE outbox_message SET status = 'PENDING', sent_at = NULL, "
                "last_error = 'timeout' WHERE message_id = '1-1'",
            )
            rows_of(app).confirm([first])
        else:
            rows_of(app).store_again([first])
        waiting = app.store.cdc.waiting(app.store.cdc.waiting_ids())
        assert [row.message_id for row in waiting] == ["1-2", "1-1"]

        assert confirm(app, "1-2", "1-1") == 2

        assert stored_ids(app) == ["1-1", "1-2"]


@on_every_server
def test_concurrent_confirmations_store_each_event_once_and_in_order(service):
    steps = range(24)
    with service.app() as first, service.app() as second, ThreadPoolExecutor(2) as pool:
        commit(first, *changes(*steps))

        def confirm_each(app, chosen):
            return sum(confirm(app, f"1-{step}") for step in chosen)

        counts = pool.map(confirm_each, [first, second], [steps[::2], steps[1::2]])

        assert sum(counts) == len(steps)
        assert service.steps(Changed, len(steps)) == list(steps)
        assert len(stored_ids(first)) == len(steps)


@on_one_server
def test_a_dead_letter_that_the_connector_has_sent_is_stored_once_before_its_successor(service):
    with service.app() as app:
        commit(app, *changes(1, 2, 3))
        failed = "status = 'FAILED', sent_at = NULL, last_error = 'rejected'"
        execute(app, f"UPDATE outbox_message SET {failed} WHERE message_id = '1-1'")

        confirm(app, "1-2")
        assert service.steps(Changed, 2) == [1, 2]
        execute(app, "DELETE FROM durable_delivery")  # as the purge would
        confirm(app, "1-3")

        assert stored_ids(app) == ["1-3"]


@on_every_server
def test_a_row_that_is_stored_long_before_its_confirmation_is_handled_once(service):
    with service.app() as app:
        commit(app, *changes(1, 2))
        confirm(app, "1-2")
        assert service.steps(Changed, 2) == [1, 2]
        execute(app, "DELETE FROM durable_delivery")  # as the purge would

        assert confirm(app, "1-1") == 1

        assert stored_ids(app) == []


@on_one_server
def test_an_unreadable_row_becomes_a_dead_letter_and_holds_up_no_other(service):
    with service.app() as app:
        commit(app, *changes(1), *changes(2, of="2"))
        execute(app, "UPDATE outbox_message SET headers = '[]' WHERE message_id = '1-1'")

        assert confirm(app, "1-1", "2-2") == 1

        assert stored_ids(app) == ["2-2"]
        assert "cannot be stored for its subscribers" in app.store.find("1-1").last_error


@on_every_server
def test_local_jobs_run_in_order_without_the_connector(service):
    with service.app() as app:
        commit(service.app("switching"), *mails(1))
        command = Ship(step=0)
        commit(app, *mails(2), *changes(1), command, *mails(3, 4))

        assert service.steps(Mail, 4) == [1, 2, 3, 4]

        eventually(lambda: len(app.store.cdc.waiting_ids()) == 2)
        assert app.store.find(command.event_id).status is OutboxStatus.PENDING
        assert stored_ids(app) == []


@on_one_server
def test_a_job_that_an_aggregate_raises_is_stored_like_any_other(service):
    with service.app() as app:
        (job,) = mails(1)
        with app.engine.begin() as connection:
            app.outbox.recorder(connection).record("shop.order", "ann", job)

        assert service.steps(Mail, 1) == [1]


@on_one_server
def test_an_older_release_stores_the_job_of_a_newer_one(service):
    older = service.app(roles=["relay"])
    with older, service.app(jobs=[Mail, Invoice], roles=["consume"]) as newer:
        commit(newer, Invoice(step=1))

        assert service.steps(Invoice, 1) == [1]


@on_one_server
def test_a_resent_job_is_finished_without_running_twice(service):
    with service.app() as app:
        commit(app, *mails(1))
        assert app.wait_until_idle(dt.timedelta(minutes=1))

        OutboxOperations(app.store).resend(since=dt.datetime(2020, 1, 1, tzinfo=dt.UTC))

        assert app.wait_until_idle(dt.timedelta(minutes=1))
        assert service.steps(Mail, 1) == [1]


@on_one_server
def test_a_dropped_row_is_neither_confirmed_by_the_offset_nor_taken_for_skipped(service):
    app = service.app("switching", events=[Changed, Audited])
    unknown = Audited(aggregate_id="2", step=1)
    app.start(roles=["consume"])  # so that the job stays in the outbox
    commit(app, *mails(1), *changes(1), unknown)
    job, event, _ = passed = app.store.cdc.waiting_ids()
    published = published_names(service.app().cdc.config())

    remaining = DroppedRows(rows_of(app), own_work_of(app)).remove_from(passed, published)

    assert published == {Changed.event_type, Ship.event_type}
    assert remaining == [event]
    assert app.store.cdc.waiting_ids() == [job, event]
    assert "run `pragmatic-ddd cdc apply`" in app.store.find(unknown.event_id).last_error


@on_one_server
def test_only_the_relay_role_of_the_application_confirms_its_rows(service):
    with service.app() as app:
        commit(app, *changes(1))

    with pytest.raises(ConfigurationError, match="leave the confirmation to its relay role"):
        app.store.cdc.confirm(app.store.cdc.waiting_ids())
    with pytest.raises(ConfigurationError, match="start it with the relay role"):
        service.app().cdc.confirm()
    with pytest.raises(CdcError, match="move-outbox"):
        service.app(topic="elsewhere").cdc.apply()

    assert app.store.find("1-1").is_unconfirmed


@on_one_server
def test_only_a_new_event_or_command_changes_the_connector(service):
    config = service.app().cdc.config()

    assert service.app(jobs=[Mail, Invoice]).cdc.config() == config
    drift = Drift(service.app(events=[Changed, Audited]).cdc.config(), config)
    assert drift.descriptions == ["the event shop.audited (unknown, expected known)"]
    assert not drift.unsafe
    assert Drift(config, config | {"transforms.unsent_drop.predicate": "published"}).unsafe
