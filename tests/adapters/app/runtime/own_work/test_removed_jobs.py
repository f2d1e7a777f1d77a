"""A job stays within the service after its class and its subscriber are gone."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations, subscriber_operations
from tests.adapters.app.runtime.own_work.service import Mail, Webhook, sending, service, statuses
from tests.support.databases import user_with
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    publish,
)
from tests.support.waiting import eventually

PAST = dt.datetime.now(dt.UTC) - HOUR


@pytest.fixture(autouse=True)
def _no_wait_for_the_intake(monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0.0)


@pytest.fixture
def webhook():
    return Webhook()


@pytest.fixture
def later(new_engine, webhook):
    """The next release, which has neither the job's class nor any subscriber."""
    app = an_app(new_engine(), event_manager=webhook)
    yield app
    app.store.close()


def remove(app, subscriber):
    change(app.engine, TABLES.subscriptions, served_at=PAST)
    return app.subscribers.named(subscriber).remove()


@on_every_database
def test_a_resend_leaves_out_a_removed_job_that_an_aggregate_raised(new_engine, later):
    with service(new_engine(), [], event_manager=Webhook()) as app:
        publish(app, "a1", Mail)
        publish(app, "a2")
        assert app.wait_until_idle(PATIENCE)
    remove(later, "mailer")

    for operations in (later.operations, OutboxOperations(later.store)):
        operations.resend(since=PAST)
        assert statuses(later.engine) == ["SENT", "PENDING"]


@on_postgresql
def test_a_user_who_cannot_read_the_removals_resends_no_such_job(new_engine, later, caplog):
    with service(new_engine(), [], event_manager=Webhook()) as app:
        publish(app, "a1", Mail)
        publish(app, "a2")
        assert app.wait_until_idle(PATIENCE)
    remove(later, "mailer")

    with user_with(later.engine, "SELECT, UPDATE ON outbox_message") as url:
        store = SqlAlchemyOutboxStore(new_engine(url, poolclass=sa.NullPool))
        OutboxOperations(store).resend(since=PAST)
        store.close()

    assert statuses(later.engine) == ["SENT", "PENDING"]
    assert f"leaves out the messages named {Mail.event_type}" in caplog.text


@pytest.mark.parametrize("has_event", [False, True])
@pytest.mark.parametrize("option", ["--dry-run", "--yes"])
def test_the_command_names_what_it_leaves_out_once(new_engine, later, caplog, option, has_event):
    with service(new_engine(), [], event_manager=Webhook()) as app:
        publish(app, "a1", Mail)
        if has_event:
            publish(app, "a2")
        assert app.wait_until_idle(PATIENCE)
    remove(later, "mailer")

    assert main(["resend", "--since", "1h", "--database", str(later.engine.url), option]) == 0

    assert caplog.text.count(f"the messages named {Mail.event_type}") == 1


def test_a_declared_event_from_before_the_broker_is_resent_without_its_subscriber(
    new_engine, later
):
    with service(new_engine(), [], event_manager=Webhook()) as app:
        publish(app, "a1")
        assert app.wait_until_idle(PATIENCE)
    change(later.engine, later.store.table, receipt=STORED_RECEIPT)
    remove(later, "desk")

    assert later.operations.resend(since=PAST) == 1


@on_every_database
def test_a_removal_is_rejected_until_the_jobs_have_left_the_outbox(new_engine, later, webhook):
    with service(new_engine(), [], event_manager=Webhook()):
        pass
    writer = service(new_engine(), [], event_manager=Webhook())
    with contextlib.closing(writer.store):
        publish(writer, "a1", Mail)

    with pytest.raises(SubscriptionError, match=r"holds 1 job.* could publish"):
        remove(later, "mailer")
    with sending(later) as relay:
        eventually(lambda: relay.run_once().sent)

    assert remove(later, "mailer") == 1
    assert webhook.sent == []


def test_without_a_broker_a_removal_leaves_unsent_jobs(new_engine):
    with service(new_engine(), []):
        pass
    app = service(new_engine(), [])
    publish(app, "a1", Mail)

    assert remove(app, "mailer") == 0
    assert statuses(app.engine) == ["PENDING"]
