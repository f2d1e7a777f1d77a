"""Consumer groups that share a database: inbox namespaces, and the report of a shared name."""

import asyncio
import concurrent.futures
import contextlib
import datetime as dt
import secrets

import attrs
import pytest
import redis
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.inbox import CachedInbox, once
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app.registry import inbox_groups
from pragmatic_ddd_redis import RedisInboxCache
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyInbox,
    SqlAlchemyWatermarkInbox,
    inbox_table,
    watermark_table,
)
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.shop import (
    FAST_RETRIES,
    Base,
    Order,
    Paid,
    Shipped,
    column,
    database,
    plain_app,
)
from tests.support import servers
from tests.support.databases import EVERY_DATABASE
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")

INBOX, WATERMARKS = inbox_table(Base.metadata), watermark_table(Base.metadata)
EXISTING_ROWS = "inbox.existing-rows"
every_database = pytest.mark.parametrize("shared", EVERY_DATABASE, indirect=True)
every_kind = pytest.mark.parametrize(
    "kind", [True, "watermark", "cached", "own watermark", "once"], ids=str
)


@attrs.define
class Services:
    """Creates services on one database and one topic, each with the subscriber ``on-paid``."""

    engine: sa.Engine
    topic: str
    stack: contextlib.ExitStack
    handled: dict[str, list[str]] = attrs.field(factory=dict)
    received: dict[str, list[str]] = attrs.field(factory=dict)

    def bare(self, group, namespace=None, *, engine=None, settings=()):
        settings = dict(settings) | ({"inbox.namespace": namespace} if namespace else {})
        names = {"topic": self.topic, "group": f"{self.topic}-{group}", "roles": "write,consume"}
        return plain_app(
            engine or self.engine, broker=servers.redis_url(), settings=settings, **names
        )

    def create(self, group, namespace=None, *, kind=True, event_type=Paid, settings=()):
        app = self.bare(group, namespace, settings=settings)
        handled, received = self.handled.setdefault(group, []), self.received.setdefault(group, [])

        def handle(event, _session):
            handled.append(event.aggregate_id)

        if kind == "once":
            handle, kind = once(SqlAlchemyInbox(app.session), "on-paid", handle), False
        elif kind == "own watermark":
            kind = SqlAlchemyWatermarkInbox(app.session)
        elif kind == "cached":
            cache = RedisInboxCache.at(servers.redis_url(), namespace=self.topic)
            self.stack.callback(cache.close)
            kind = CachedInbox(inbox=SqlAlchemyInbox(app.session), cache=cache)
        app.subscriber("on-paid", event_type=event_type, inbox=kind)(handle)
        witness = app.subscriber("witness", event_type=event_type, depends_on=["on-paid"])
        witness(lambda event: received.append(event.aggregate_id))
        return app

    def pay(self, app, order_id):
        with app.session() as session, session.begin():
            session.add(Order(id=order_id).pay(7))

    def redeliver(self, app):
        """Publish all stored events again."""
        for message_id in column(self.engine, "SELECT message_id FROM outbox_message ORDER BY id"):
            app.event_manager.publish_stored(app.store.find(message_id).message)

    def age_records(self, age):
        """Make each group's record in the inbox table at least this old."""
        then = dt.datetime.now(dt.UTC) - age
        is_newer = sa.and_(INBOX.c.subscriber != "on-paid", INBOX.c.handled_at > then)
        with self.engine.begin() as connection:
            connection.execute(sa.update(INBOX).where(is_newer).values(handled_at=then))

    def wait_for(self, **counts):
        eventually(lambda: all(len(self.received[group]) >= n for group, n in counts.items()))


@pytest.fixture(scope="module")
def shared(request, tmp_path_factory):
    with database(getattr(request, "param", "sqlite"), tmp_path_factory.mktemp("groups")) as engine:
        yield engine


@pytest.fixture
def services(shared):
    topic = f"groups-{secrets.token_hex(4)}"
    with contextlib.ExitStack() as stack:
        yield Services(shared, topic, stack)
    with redis.Redis.from_url(servers.redis_url()) as client:
        for key in client.keys(f"*{topic}*"):
            client.delete(key)
    with shared.begin() as connection:
        for table in ("outbox_message", "inbox_message", "inbox_watermark", "orders"):
            connection.exec_driver_sql(f"DELETE FROM {table}")


def findings(app):
    results = app.run_checks(skip=set(CHECKS) - {"subscribers"})
    return [
        f"{finding.problem}: {finding.fix}" for result in results for finding in result.findings
    ]


def warnings(caplog):
    return [message for message in caplog.messages if "inbox" in message]


@every_kind
def test_a_shared_name_is_reported_in_the_log_and_by_doctor(services, kind, caplog):
    billing, shipping = (services.create(group, kind=kind) for group in ("billing", "shipping"))

    with billing:
        assert findings(billing) == []
        [before_the_start] = findings(shipping)
        with shipping:
            assert warnings(caplog) == [before_the_start]
            [finding] = findings(billing)

    assert f"'on-paid' is also used by consumer group '{services.topic}-shipping'" in finding
    assert "inbox.namespace" in finding


def test_a_running_service_logs_a_later_clash_once(services, monkeypatch, caplog):
    monkeypatch.setattr(inbox_groups, "REFRESH_INTERVAL", dt.timedelta(milliseconds=20))

    def last_refresh():
        return column(services.engine, "SELECT min(handled_at) FROM inbox_message")

    with services.create("billing"), services.create("shipping"):
        eventually(lambda: len(warnings(caplog)) >= 2)
        for _ in range(2):
            eventually(lambda before=last_refresh(): last_refresh() != before)  # noqa: B008

    assert len(warnings(caplog)) == 2


@every_kind
def test_groups_in_different_namespaces_each_handle_an_event_once(services, kind, caplog):
    billing = services.create("billing", kind=kind)
    shipping = services.create("shipping", "shipping", kind=kind)

    with billing, shipping:
        services.pay(billing, 1)
        services.redeliver(billing)
        services.wait_for(billing=2, shipping=2)

    assert services.handled == {"billing": ["1"], "shipping": ["1"]}
    assert warnings(caplog) == findings(billing) == findings(shipping) == []


def test_one_name_for_different_events_is_not_a_clash(services, caplog):
    with services.create("billing"), services.create("shipping", event_type=Shipped) as shipping:
        assert warnings(caplog) == findings(shipping) == []


@pytest.mark.parametrize("namespace", [None, "billing"])
def test_a_renamed_group_keeps_its_history_and_the_report_ends(services, namespace):
    with services.create("old", namespace) as old:
        services.pay(old, 1)
        services.wait_for(old=1)
    with services.engine.begin() as connection:
        an_hour_ago = dt.datetime.now(dt.UTC) - dt.timedelta(hours=1)
        connection.execute(sa.update(INBOX).values(handled_at=an_hour_ago))

    with services.create("new", namespace) as new:
        services.redeliver(new)
        services.wait_for(new=1)

    assert services.handled == {"old": ["1"], "new": []}
    assert findings(new) == []


@every_database
@pytest.mark.parametrize("kind", [pytest.param(True, marks=pytest.mark.slow), "watermark"], ids=str)
def test_a_new_namespace_keeps_the_rows_up_to_the_stop_of_its_group(services, kind):
    billing, shipping = (services.create(group, kind=kind) for group in ("billing", "shipping"))
    with billing:
        services.pay(billing, 1)
        services.wait_for(billing=1)
    with shipping:
        services.pay(shipping, 2)
        eventually(lambda: services.handled["shipping"] == ["2"])

    with services.create("shipping", "shipping", kind=kind) as shipping:
        pass
    with services.create("billing", "billing", kind=kind) as billing:
        services.redeliver(billing)
        services.wait_for(billing=4)

    assert services.handled["billing"] == ["1", "2"]
    assert findings(billing) == findings(shipping) == []


def test_the_only_group_of_a_name_keeps_all_its_rows_after_a_crash(services):
    with services.create("billing") as billing:
        services.pay(billing, 1)
        services.wait_for(billing=1)
    services.age_records(dt.timedelta(minutes=1))  # a killed process does not record its stop

    with services.create("billing", "billing") as billing:
        services.redeliver(billing)
        services.wait_for(billing=2)

    assert services.handled == {"billing": ["1"]}


def test_a_renamed_group_keeps_all_its_rows_after_a_crash(services):
    with services.create("old"):
        pass
    services.age_records(dt.timedelta(hours=1))
    with services.create("new") as new:
        services.pay(new, 1)
        services.wait_for(new=1)
    services.age_records(dt.timedelta(minutes=1))

    with services.create("new", "billing") as new:
        services.redeliver(new)
        services.wait_for(new=2)

    assert services.handled["new"] == ["1"]


@pytest.mark.parametrize(
    ("kind", "choice", "calls"), [("watermark", "copy", 1), (True, "ignore", 2)], ids=str
)
def test_rows_without_a_recorded_group_fail_the_start_until_a_choice_is_made(
    services, kind, choice, calls
):
    with services.create("billing", kind=kind) as billing:
        services.pay(billing, 1)
        services.wait_for(billing=1)
    with services.engine.begin() as connection:  # version 0.2.0 records no groups
        for table in (INBOX, WATERMARKS):
            connection.execute(sa.delete(table).where(table.c.subscriber != "on-paid"))
    undecided = services.create("billing", "billing", kind=kind)

    with pytest.raises(ConfigurationError, match=r"inbox\.existing-rows") as caught, undecided:
        pass
    assert findings(undecided) == list(caught.value.problems)

    billing = services.create("billing", "billing", kind=kind, settings={EXISTING_ROWS: choice})
    assert findings(billing) == []
    with billing:
        services.redeliver(billing)
        services.wait_for(billing=2)
    with undecided:  # the choice is needed only once
        assert findings(undecided) == []

    assert len(services.handled["billing"]) == calls


@pytest.mark.slow
@every_database
def test_processes_that_start_concurrently_copy_the_rows_once(services):
    now, settings = dt.datetime.now(dt.UTC), {EXISTING_ROWS: "copy"}
    rows = [{"subscriber": "on-paid", "message_id": str(n), "handled_at": now} for n in range(5000)]
    with services.engine.begin() as connection:
        connection.execute(sa.insert(INBOX), rows)
    apps = [services.create("billing", "billing", settings=settings) for _ in range(3)]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        starts = [pool.submit(app.start) for app in apps]
    for app in apps:
        app.shutdown()

    assert [start.exception() for start in starts] == [None] * 3
    query = "SELECT count(*) FROM inbox_message WHERE subscriber = 'namespace:billing:on-paid'"
    assert column(services.engine, query) == [len(rows)]


def test_a_service_without_a_broker_keeps_its_rows_in_a_new_namespace(services):
    handled = []

    def create(settings):
        app = plain_app(services.engine, settings=FAST_RETRIES | settings)
        app.subscriber("on-paid", event_type=Paid, inbox=True)(lambda *_: handled.append(1))
        return app

    with create({}) as app:
        services.pay(app, 1)
        assert app.wait_until_idle()
    with create({"inbox.namespace": "billing", EXISTING_ROWS: "copy"}) as app:
        services.redeliver(app)

    assert handled == [1]


def test_a_group_that_runs_with_and_without_its_namespace_is_reported(services, caplog):
    old, new = services.create("billing"), services.create("billing", "billing")

    with old, new:  # a rolling deployment
        assert findings(new) == []
        [without] = findings(old)
    [within] = findings(new)

    assert "with and without inbox.namespace" in without
    assert warnings(caplog) == [without] == [within]
    with new:
        assert findings(new) == []


@every_database
def test_a_purge_deletes_only_the_events_of_its_namespace(services):
    names = ["plain", "namespace:a_b:x", "namespace:a-b:x", "namespace:A_B:x", "namespace:a_bc:x"]
    long_ago = dt.datetime.now(dt.UTC) - dt.timedelta(days=2)
    rows = [{"subscriber": name, "message_id": "1", "handled_at": long_ago} for name in names]
    with services.engine.begin() as connection:
        connection.execute(sa.insert(INBOX), rows)

    def left():
        query = "SELECT subscriber FROM inbox_message WHERE message_id = '1'"
        return set(column(services.engine, query))

    with services.create("billing", "a_b", settings={"inbox.retention": "1d"}):
        eventually(lambda: left() == set(names) - {"namespace:a_b:x"})

    assert services.create("other", "a-b").purge_inbox(older_than=dt.timedelta()) == 1
    assert services.create("other").purge_inbox(older_than=dt.timedelta()) == 1
    assert left() == {"namespace:A_B:x", "namespace:a_bc:x"}


def test_a_shared_name_is_reported_with_an_async_engine(services, caplog):
    engine = create_async_engine(services.engine.url.set(drivername="sqlite+aiosqlite"))
    shipping = services.bare("shipping", engine=engine)

    @shipping.subscriber("on-paid", inbox=True)
    async def handle(event: Paid, session): ...

    async def run():
        async with shipping.lifespan():
            pass

    with services.create("billing"):
        asyncio.run(run())
        assert warnings(caplog) == findings(shipping) != []


def test_a_failure_to_record_the_group_does_not_fail_the_start(services, caplog):
    app = services.bare("billing")
    missing = SqlAlchemyInbox(app.session, inbox_table(sa.MetaData(), "missing"))
    app.subscriber("on-paid", event_type=Paid, inbox=missing)(lambda *_: None)

    with app:
        assert app.is_running

    [logged] = warnings(caplog)
    assert "no such table: missing" in logged
    assert "could not be completed" in findings(app)[0]


def test_an_invalid_namespace_or_an_overlong_name_is_rejected(services):
    with pytest.raises(ConfigurationError, match=r"inbox\.namespace.*letters, digits"):
        services.bare("billing", "billing:eu")
    with pytest.raises(SubscriptionError, match="200 characters"):
        services.bare("billing", "billing").subscriber("x" * 190, event_type=Paid, inbox=True)(
            lambda *_: None
        )
