"""A new subscriber does not start while a former name may have its work."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import Saga, starts_with
from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Router, Versioned
from pragmatic_ddd_sqlalchemy.durable.tables import removal_table
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations, subscriber_operations
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.test_jobs import Write, commit
from tests.support.databases import user_with
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Base,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    publish,
    rows,
)
from tests.support.durable.workflow import Begun, a_saga_app, idle, send

_REFUSAL = "`pragmatic-ddd subscribers rename old new`"


class OwnBase(orm.DeclarativeBase):
    pass


class Tour(OwnBase, Versioned, Saga, name="durable.tour"):
    __tablename__ = "tours"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)

    @starts_with(lambda event: event.key)
    def begun(self, event: Begun) -> None:
        pass


@pytest.fixture
def release(new_engine):
    def create(*names, event=Step, elsewhere=None, engine=None, **arguments):
        router = Router()
        for name in names:
            router.subscriber(name, event_type=event)(lambda _: None)
        settings = {"durable.served-elsewhere": elsewhere} if elsewhere else None
        return an_app(engine or new_engine(), settings, routers=[router], **arguments)

    return create


def leave_backlog(app, send_event=lambda app: publish(app, "a1")):
    """Store an event for the registered subscribers, and let none of them handle it."""
    send_event(app)
    engine = sa.create_engine(app.engine.url, poolclass=sa.NullPool)
    with an_app(engine) as sender:
        idle(sender)


def start(app):
    app.start(roles=[])
    app.shutdown()


def registered(database):
    return {name for (name,) in rows(database, "SELECT subscriber FROM durable_subscription")}


def deploy_errors(app):
    results = app.run_checks(skip=set(CHECKS) - {"deliveries"})
    return [found for result in results for found in result.findings if found.blocks_deploy]


@pytest.fixture
def remove(database, release, monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)

    def remove(name, **options):
        change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)
        store = release().store
        SubscriberOperations(store).named(name).remove(**options)
        store.close()

    return remove


@on_every_database
def test_no_process_registers_a_renamed_subscriber(release, database):
    leave_backlog(release("old"))
    renamed = release("new")

    for roles in (None, ["write"], []):
        with pytest.raises(ConfigurationError, match=_REFUSAL) as refusal:
            renamed.start(roles=roles)
    with pytest.raises(ConfigurationError, match=_REFUSAL):
        publish(renamed, "a2")
    (error,) = deploy_errors(renamed)

    assert error.severity is Severity.ERROR
    assert error.problem in str(refusal.value)
    assert registered(database) == {"old"}
    assert len(rows(database, "SELECT id FROM outbox_message")) == 1


def test_a_job_does_not_register_a_renamed_subscriber(release, database):
    leave_backlog(release("old", event=Write), lambda app: commit(app, Write(label="a")))

    with pytest.raises(ConfigurationError, match=_REFUSAL):
        commit(release("new", event=Write), Write(label="b"), after=HOUR)

    assert registered(database) == {"old"}


def test_without_unfinished_events_only_the_deploy_check_fails(release, database, caplog):
    start(release("old"))

    (error,) = deploy_errors(release("new"))
    start(release("new"))

    assert error.severity is Severity.WARNING
    assert registered(database) == {"old", "new"}
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


def test_a_saga_is_not_renamed_while_it_has_running_instances(new_engine, database):
    with a_saga_app(new_engine()) as app:
        send(app, Begun, "a")
        idle(app)
    OwnBase.metadata.create_all(database)

    with pytest.raises(ConfigurationError, match="has running instances"):
        a_saga_app(new_engine(), sagas=[Tour]).start()


@pytest.mark.parametrize(
    ("names", "options"),
    [(["old", "new"], {}), (["new"], {"event": Echo}), (["new"], {"elsewhere": "old"})],
    ids=["added", "other event", "served elsewhere"],
)
def test_a_different_subscriber_starts(release, database, names, options):
    leave_backlog(release("old"))

    assert deploy_errors(release(*names, **options)) == []
    start(release(*names, **options))

    assert registered(database) == {"old", "new"}


def test_both_releases_of_a_replacement_start_again(release):
    start(release("old"))
    leave_backlog(release("new", elsewhere="old"))

    for name in ("old", "new"):
        assert deploy_errors(release(name)) == []
        start(release(name))


def test_a_withdrawn_canary_blocks_only_new_subscribers_until_it_is_removed(release, remove):
    leave_backlog(release("stable", "canary"))

    start(release("stable"))
    with pytest.raises(ConfigurationError, match="`pragmatic-ddd subscribers remove canary`"):
        start(release("stable", "later"))
    remove("canary")

    start(release("stable", "later"))


@on_every_database
@pytest.mark.parametrize("event_type", [None, Step.event_type])
def test_a_rollback_brings_a_removed_subscriber_back(release, remove, database, event_type):
    start(release("first"))
    remove("first", event_type=event_type)
    leave_backlog(release("second"))

    assert deploy_errors(release("first")) == []
    start(release("first"))

    assert registered(database) == {"first", "second"}


def test_a_name_that_was_removed_long_ago_is_new(release, remove, database):
    start(release("new"))
    remove("new")
    long_ago = dt.datetime.now(dt.UTC) - dt.timedelta(days=31)
    change(database, removal_table(Base.metadata), removed_at=long_ago)
    leave_backlog(release("old"))

    with pytest.raises(ConfigurationError, match=_REFUSAL):
        start(release("new"))


@on_postgresql
def test_a_writer_that_cannot_read_deliveries_is_rejected_too(release, database, new_engine):
    leave_backlog(release("old"))

    with user_with(database, "ALL ON outbox_message, durable_subscription, durable_timer") as url:
        writer = release("new", engine=new_engine(url, poolclass=sa.NullPool))
        with pytest.raises(ConfigurationError, match="may have unfinished events"):
            publish(writer, "a2")
