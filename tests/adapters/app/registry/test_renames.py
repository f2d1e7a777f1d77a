"""A new subscription does not start while a former name may have its work."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Saga, starts_with
from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Router, Versioned
from pragmatic_ddd_app.moves import ApplicationMoves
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


@pytest.mark.parametrize(
    ("event", "store"),
    [(Step, lambda app: publish(app, "a1")), (Write, lambda app: commit(app, Write(label="a")))],
    ids=["event", "job"],
)
def test_a_commit_registers_nothing_that_the_deploy_check_rejects(release, database, event, store):
    start(release("old", event=event))

    with pytest.raises(ConfigurationError, match=_REFUSAL):
        store(release("new", event=event))

    assert len(deploy_errors(release("new", event=event))) == 1
    assert rows(database, "SELECT id FROM outbox_message") == []
    store(release("new", event=event, elsewhere="old"))
    assert registered(database) == {"old", "new"}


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


_SEPARATE = {"payments": [Step], "orders": [Echo]}
_MERGED = {"orders": [Step, Echo]}
_BEFORE_MOVE = {"payments": [Step, Echo], "orders": [Echo]}
_AFTER_MOVE = {"payments": [Echo], "orders": [Step, Echo]}


@pytest.fixture
def handled():
    return []


@pytest.fixture
def with_handlers(new_engine, handled):
    def create(subscribers, settings=None, **arguments):
        router = Router()
        for name, events in subscribers.items():
            for event in events:
                router.subscriber(name, event_type=event)(
                    lambda received, name=name: handled.append((name, received.label))
                )
        return an_app(new_engine(), settings, routers=[router], **arguments)

    return create


def subscribers_of(event, database):
    subscriptions = rows(database, "SELECT subscriber, event_type FROM durable_subscription")
    return {name for name, event_type in subscriptions if event_type == event.event_type}


def merge(app, database):
    change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)
    ApplicationMoves(app).rename("payments", "orders", may_merge=True).run()
    app.store.close()


@on_every_database
def test_a_subscriber_joins_another_only_with_its_backlog(with_handlers, database, handled):
    leave_backlog(with_handlers(_SEPARATE), lambda app: publish(app, "a1"))
    leave_backlog(with_handlers(_SEPARATE), lambda app: publish(app, "a2", Echo))
    merged = with_handlers(_MERGED)

    (error,) = deploy_errors(merged)
    with pytest.raises(ConfigurationError, match="rename payments orders --merge`") as refusal:
        merged.start()
    merge(merged, database)

    assert error.problem in str(refusal.value)
    assert deploy_errors(merged) == []
    with merged:
        idle(merged)
    assert handled == [("orders", "a1"), ("orders", "a2")]


def test_a_merge_is_rolled_back_and_deployed_again(with_handlers, database):
    leave_backlog(with_handlers(_SEPARATE))
    merge(with_handlers(_MERGED), database)
    assert subscribers_of(Step, database) == {"orders"}

    for subscribers in (_SEPARATE, _MERGED):
        start(with_handlers(subscribers))

    assert subscribers_of(Step, database) == {"orders", "payments"}


@pytest.mark.parametrize("target", ["orders", "new"])
def test_a_handler_leaves_its_subscriber_only_without_a_backlog(
    with_handlers, remove, handled, target
):
    leave_backlog(with_handlers(_BEFORE_MOVE))
    after = {"payments": [Echo], "orders": [Echo], target: [Step, Echo]}
    command = f"subscribers remove payments --event-type {Step.event_type}`"

    with pytest.raises(ConfigurationError, match=command):
        start(with_handlers(after))
    with with_handlers(_BEFORE_MOVE) as previous:
        idle(previous)
    assert len(deploy_errors(with_handlers(after))) == 1
    remove("payments", event_type=Step.event_type)
    leave_backlog(with_handlers(after), lambda app: publish(app, "a2"))

    assert handled == [("payments", "a1")]
    start(with_handlers(_BEFORE_MOVE))  # a rollback


def test_the_backlog_of_a_handler_that_stays_does_not_block_a_start(with_handlers, handled):
    leave_backlog(with_handlers(_BEFORE_MOVE), lambda app: publish(app, "a1", Echo))

    with with_handlers(_AFTER_MOVE) as app:
        idle(app)

    assert ("payments", "a1") in handled


@pytest.mark.parametrize(("before", "after"), [(_SEPARATE, _MERGED), (_BEFORE_MOVE, _AFTER_MOVE)])
def test_both_releases_start_if_a_different_handler_replaces_one(
    with_handlers, handled, before, after
):
    leave_backlog(with_handlers(before))

    start(with_handlers(after, {"durable.served-elsewhere": "payments"}))

    for subscribers in (before, after):
        start(with_handlers(subscribers))
    with with_handlers(before) as previous:
        idle(previous)
    assert handled == [("payments", "a1")]


def test_the_removal_of_one_handler_does_not_excuse_another(with_handlers, remove):
    start(with_handlers({"payments": [Step], "orders": [Echo, Begun]}, events=[Step, Echo, Begun]))
    remove("orders", event_type=Begun.event_type)
    leave_backlog(with_handlers(_SEPARATE))

    with pytest.raises(ConfigurationError, match="--merge"):
        start(with_handlers(_MERGED))


def test_a_new_name_of_an_event_is_not_a_new_subscription(with_handlers, database):
    class Stride(DomainEvent, name="durable.stride", aliases=(Step.event_type,)):
        pass

    leave_backlog(with_handlers({"payments": [Step], "orders": [Step]}))

    for name in ("payments", "orders"):
        start(with_handlers({name: [Stride]}, events=[Stride]))

    assert subscribers_of(Stride, database) == {"orders", "payments"}
