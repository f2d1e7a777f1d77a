"""Deploys under another group that would repeat work, or leave it behind."""

import datetime as dt
import logging
import secrets

import pytest
import redis
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application, Job, Router, enqueue
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, make_sqlite_safe, outbox_table
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from pragmatic_ddd_sqlalchemy.operations.moving.destination import senders_following
from tests.support import servers
from tests.support.databases import start_in_wal_mode, user_with
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    change,
    on_every_database,
    on_postgresql,
    rows,
)

_URLS = {"redis": servers.redis_url(), "rocketmq": f"rocketmq://{servers.rocketmq_name_server()}"}
_BROKERS = [pytest.param(name, marks=pytest.mark.service(name)) for name in _URLS]
on_both_brokers = pytest.mark.parametrize("shop", _BROKERS, indirect=True)
on_redis = pytest.mark.parametrize("shop", _BROKERS[:1], indirect=True)


class Charge(Job, name="deploy.charge", aliases=("deploy.bill",)):
    label: str


class Refund(Job, name="deploy.refund"):
    label: str


BOTH = [("payments", Charge), ("mail", Refund)]


class Shop:
    """Creates the releases of a service, with names that no other test uses."""

    def __init__(self, broker, new_engine):
        self.url = _URLS[broker]
        self.topic = f"deploy-{secrets.token_hex(4)}"
        self.old = f"{self.topic}-old"
        self.new = f"{self.topic}-new"
        self.handled = []
        self._new_engine = new_engine

    def release(self, name, handlers=(("payments", Charge),), *, engine=None, **options):
        router = Router()
        for subscriber, job_class in handlers:
            router.subscriber(subscriber, event_type=job_class)(
                lambda job: self.handled.append(job.label)
            )
        options = {"broker": self.url, "topic": self.topic, "routers": [router]} | options
        options["settings"] = {"outbox.poll-interval": "50ms"} | options.get("settings", {})
        metadata = sa.MetaData()
        store = options.get("store")
        database = engine or (store.engine if store else self._new_engine())
        app = Application.service(name, database, metadata=metadata, **options)
        if engine is not None and engine.dialect.name == "sqlite":
            start_in_wal_mode(engine)
            metadata.create_all(engine)
        return app

    def without_broker(self, name, **options):
        return self.release(name, broker=None, topic=None, **options)

    def run(self, app, label):
        """Commit a job, and wait until it is finished."""
        app.wait_until_handled(commit(app, label), "payments", timeout=PATIENCE)


@pytest.fixture
def shop(request, new_engine):
    shop = Shop(getattr(request, "param", "redis"), new_engine)
    yield shop
    if getattr(request, "param", None) == "redis":
        with redis.Redis.from_url(shop.url) as client:
            for key in client.scan_iter(f"*{shop.topic}*"):
                client.delete(key)


@pytest.fixture
def finished_group(shop):
    """The old group has finished a job. It needs no broker, because only its rows matter."""
    with shop.without_broker(shop.old, handlers=BOTH) as app:
        shop.run(app, "old")


@pytest.fixture
def second_outbox(database, new_engine):
    start_in_wal_mode(database)
    table = outbox_table(sa.MetaData(), "second_outbox")
    table.create(database)
    store = SqlAlchemyOutboxStore(make_sqlite_safe(new_engine()), table=table)
    yield store
    store.close()
    table.drop(database)


def commit(app, label):
    job = Charge(aggregate_id="key", label=label)
    with app.session() as session, session.begin():
        enqueue(session, job)
    return job


def with_topics(app):
    app.create_topics(queues=1)
    return app


def groups(database):
    return {group for (group,) in rows(database, "SELECT consumer_group FROM durable_subscription")}


def warnings_in(caplog, text=""):
    logged = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in logged if text in message]


@on_both_brokers
def test_a_renamed_service_is_refused_while_the_old_one_runs(shop, database, caplog):
    with with_topics(shop.release(shop.old)) as old:
        shop.run(old, "first")
        with pytest.raises(ConfigurationError) as refusal:
            shop.release(shop.new).start()
        assert groups(database) == {shop.old}
    with shop.release(shop.new, group=shop.old) as renamed:
        shop.run(renamed, "second")

    assert f"group={shop.old!r}" in str(refusal.value)
    assert "its own outbox table" in str(refusal.value)
    assert shop.handled == ["first", "second"]
    assert warnings_in(caplog) == []


@pytest.mark.usefixtures("finished_group")
@pytest.mark.parametrize(
    "naming",
    [
        lambda shop: {"name": shop.new},
        lambda shop: {"name": "shop", "group": shop.new},
        lambda shop: {"name": "shop", "settings": {"redis.consumer-group": shop.new}},
    ],
    ids=["name", "argument", "setting"],
)
def test_no_process_registers_the_new_group(shop, database, naming):
    app = shop.release(handlers=[*BOTH, ("added", Charge)], **naming(shop))

    with pytest.raises(ConfigurationError, match="has already handled"):
        app.start(roles=[])
    with pytest.raises(ConfigurationError, match="has already handled"):
        commit(app, "from a process that has not started")

    results = app.run_checks(skip=set(CHECKS) - {"deliveries"})
    findings = [finding for result in results for finding in result.findings]
    errors = [finding for finding in findings if finding.severity is Severity.ERROR]
    assert ["has already handled" in finding.problem for finding in errors] == [True]
    assert groups(database) == {shop.old}


@on_every_database
@pytest.mark.usefixtures("finished_group")
def test_some_shared_subscriptions_are_refused_too(shop, database):
    with pytest.raises(ConfigurationError, match=r"with the same subscribers \(payments\)"):
        commit(shop.release(shop.new, roles=[]), "refused")

    assert groups(database) == {shop.old}


@on_redis
@pytest.mark.usefixtures("finished_group")
@pytest.mark.parametrize(
    "second_service",
    [
        lambda shop: {"handlers": [("audit", Charge)]},
        lambda shop: {"handlers": [("payments", Refund), ("mail", Charge)]},
        lambda shop: {"handlers": BOTH, "settings": {"durable.served-elsewhere": shop.old}},
    ],
    ids=["other subscribers", "other events", "served elsewhere"],
)
def test_a_second_service_starts_quietly(shop, database, caplog, second_service, second_outbox):
    with shop.release(shop.new, roles=["write"], store=second_outbox, **second_service(shop)):
        pass

    assert groups(database) == {shop.old, shop.new}
    assert warnings_in(caplog) == []


@on_redis
def test_a_new_group_on_its_own_topic_is_not_a_rename(shop, second_outbox):
    with shop.release(shop.old) as first:
        shop.run(first, "first")

    with shop.release(shop.new, topic=f"{shop.topic}-own", store=second_outbox) as second:
        shop.run(second, "second")

    assert shop.handled == ["first", "second"]


def test_a_group_without_finished_work_has_nothing_to_repeat(shop, database):
    commit(shop.release(shop.old), "waiting")

    commit(shop.release(shop.new), "accepted")

    assert groups(database) == {shop.old, shop.new}


@pytest.mark.usefixtures("finished_group")
def test_the_new_group_is_accepted_after_the_move(shop, database, caplog, monkeypatch):
    monkeypatch.setattr(gate, "CHECK_SECONDS", 0.05)
    app = shop.release(shop.new, BOTH, roles=[])
    change(database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC) - HOUR)

    work = ApplicationMoves(app).from_group(shop.old)
    with senders_following(work):
        work.run()
    commit(app, "accepted")

    assert groups(database) == {shop.new}
    assert warnings_in(caplog) == []


def test_a_group_with_the_name_of_the_outbox_is_not_left_behind_by_a_first_broker(shop, database):
    with shop.without_broker("shop", group="outbox_message") as app:
        shop.run(app, "never on the broker")

    with pytest.raises(ConfigurationError, match="run `pragmatic-ddd move-outbox`"):
        commit(shop.release(shop.new), "refused")
    assert groups(database) == {"outbox_message"}

    commit(shop.release(shop.new, settings={"durable.served-elsewhere": "outbox_message"}), "ok")
    assert groups(database) == {"outbox_message", shop.new}


@on_redis
def test_a_group_with_the_name_of_the_outbox_counts_if_it_has_a_broker(shop):
    with shop.release("shop", group="outbox_message") as app:
        shop.run(app, "first")

    with pytest.raises(ConfigurationError, match="group='outbox_message'"):
        shop.release(shop.new).start()


@on_postgresql
@pytest.mark.usefixtures("finished_group")
def test_a_writer_that_cannot_read_deliveries_is_refused_too(shop, database, new_engine):
    with user_with(database, "ALL ON outbox_message, durable_subscription, durable_timer") as url:
        engine = new_engine(url, poolclass=sa.NullPool)
        with pytest.raises(ConfigurationError, match="has already handled"):
            commit(shop.release(shop.new, BOTH, engine=engine), "refused")
