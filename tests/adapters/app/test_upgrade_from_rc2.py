"""What a program meets on the upgrade: the removed options, and ``once`` on its stored inbox."""

import contextlib
import logging

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.inbox import CachedInbox, once
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app import Application, Router, SessionScope
from pragmatic_ddd_local import InMemoryInboxCache
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyInbox,
    SqlAlchemyWatermarkInbox,
    inbox_table,
    watermark_table,
)
from tests.support.durable.service import (
    PATIENCE,
    Base,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    states,
)


@pytest.fixture
def unused_engine():
    return sa.create_engine("sqlite://")


def write_note(event, session):
    session.add(Note(label=event.label))


def test_calling_the_class_names_its_replacement(unused_engine):
    with pytest.raises(TypeError, match=r'use Application\.service\("shop", engine'):
        Application(unused_engine, metadata=Base.metadata, events=[Step])


@pytest.mark.parametrize("argument", ["durable", "strict", "sagas"])
def test_a_service_rejects_a_removed_argument(unused_engine, argument):
    with pytest.raises(TypeError, match=rf"Application\.service\(\).*'{argument}'"):
        an_app(unused_engine, **{argument: True})


@pytest.mark.parametrize("argument", ["inbox", "on_gap", "delivery"])
def test_a_subscriber_rejects_a_removed_argument(argument):
    with pytest.raises(TypeError, match=f"'{argument}'"):
        Router().subscriber("notes", **{argument: True})


@pytest.mark.parametrize("key", ["inbox.retention", "inbox.namespace", "inbox.existing-rows"])
def test_a_removed_setting_is_rejected_by_name(unused_engine, key):
    with pytest.raises(ConfigurationError, match=f"{key}.* is no longer a setting"):
        an_app(unused_engine, {key: "30d"})


def test_a_removed_setting_is_rejected_in_the_environment(unused_engine, monkeypatch):
    monkeypatch.setenv("INBOX_NAMESPACE", "billing")

    with pytest.raises(ConfigurationError, match="INBOX_NAMESPACE"):
        an_app(unused_engine)


def test_a_service_may_have_other_inbox_variables_and_empty_ones(unused_engine, monkeypatch):
    monkeypatch.setenv("INBOX_ADDRESS", "orders@example.com")
    monkeypatch.setenv("INBOX_RETENTION", "")

    assert an_app(unused_engine).service_name == "shop"


def test_a_service_defines_no_inbox_table(unused_engine):
    metadata = sa.MetaData()

    an_app(unused_engine, metadata=metadata)

    assert sorted(metadata.tables) == [
        "durable_cancellation",
        "durable_delivery",
        "durable_position",
        "durable_queue",
        "durable_removal",
        "durable_saga",
        "durable_subscription",
        "durable_timer",
        "outbox_destination",
        "outbox_format",
        "outbox_message",
        "outbox_topic",
    ]


@on_every_database
def test_once_drops_an_event_that_its_inbox_has_recorded(engine, caplog):
    table = inbox_table(sa.MetaData())
    table.create(engine)
    inbox = SqlAlchemyInbox(orm.sessionmaker(engine), table)
    handler = once(inbox, "namespace:billing:notes", write_note)
    handled = Step(aggregate_id="a", label="a1")
    handler(handled)
    app = an_app(engine)
    app.subscriber("notes", event_type=Step)(handler)

    with app:
        with app.session() as session, session.begin():
            for event in (handled, Step(aggregate_id="a", label="a2")):
                app.outbox.recorder(session).record("order", "a", event)
        assert app.wait_until_idle(PATIENCE)

    assert notes(engine) == ["a1", "a2"]
    assert [status for status, _ in states(engine)] == ["DONE", "DONE"]
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_once_takes_no_batches(unused_engine):
    inbox = SqlAlchemyInbox(orm.sessionmaker(unused_engine), inbox_table(sa.MetaData()))
    handler = once(inbox, "notes", write_note)

    with pytest.raises(SubscriptionError, match="remove batch_size"):
        Router().subscriber("notes", event_type=Step, batch_size=10)(handler)


@pytest.mark.parametrize("is_cached", [False, True])
def test_once_with_a_watermark_needs_wiring_by_hand(unused_engine, is_cached):
    sessions = orm.sessionmaker(unused_engine)
    inbox = SqlAlchemyWatermarkInbox(sessions, watermark_table(sa.MetaData()))
    if is_cached:
        inbox = CachedInbox(inbox=inbox, cache=InMemoryInboxCache())

    with pytest.raises(SubscriptionError, match="wire this consumer by hand"):
        Router().subscriber("notes", event_type=Step)(once(inbox, "notes", write_note))


@pytest.mark.parametrize("kind", ["scope", "middleware"])
def test_once_cannot_share_its_session(engine, kind):
    @contextlib.contextmanager
    def select_tenant(_context, session: orm.Session):
        yield

    sessions = orm.sessionmaker(engine)
    middleware = SessionScope(orm.scoped_session(sessions)) if kind == "scope" else select_tenant
    app = an_app(engine, middleware=[middleware])
    inbox = SqlAlchemyInbox(sessions, inbox_table(sa.MetaData()))
    app.subscriber("notes", event_type=Step)(once(inbox, "notes", write_note))

    with pytest.raises(SubscriptionError, match="cannot share its session"):
        app.start()
