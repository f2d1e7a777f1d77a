"""Each role works with exactly the grants that the manual lists."""

import contextlib
import logging
import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError
from tests.adapters.app.doctor.test_checks import OwnMariaDb
from tests.adapters.app.runtime.own_work.service import (
    Webhook,
    enqueue_mail,
    execute,
    service,
    statuses,
)
from tests.services.port import Port
from tests.services.service import Service
from tests.support.databases import own_database
from tests.support.durable.service import on_postgresql, publish
from tests.support.waiting import eventually

on_servers = pytest.mark.parametrize(
    "database",
    [
        pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
        pytest.param("mariadb", marks=[pytest.mark.service("mariadb"), pytest.mark.slow]),
    ],
    indirect=True,
)

_ALL = "SELECT, INSERT, UPDATE, DELETE"
_NO_DELETE = "SELECT, INSERT, UPDATE"
_ANY_ROLE = {
    "outbox_message": "SELECT",
    "durable_timer": _ALL,
    "durable_subscription": _NO_DELETE,
    "outbox_format": "SELECT, INSERT",
}
_SENDS = {
    "durable_queue": _NO_DELETE,
    "durable_delivery": _NO_DELETE,
    "outbox_destination": "SELECT, INSERT",
}
_STORES_EVENTS = _ANY_ROLE | {"outbox_message": _NO_DELETE}
_FIRES_TIMERS = _ANY_ROLE | {"durable_cancellation": _ALL}
_GRANTS = {
    "write": _STORES_EVENTS | _SENDS,
    "relay": _FIRES_TIMERS | _SENDS | {"outbox_message": _ALL},
    "consume": _FIRES_TIMERS | _SENDS | {"durable_queue": _ALL, "durable_delivery": _ALL},
}


@pytest.fixture(scope="module")
def own_mariadb(tmp_path_factory):
    with Port.kept(1) as port, contextlib.ExitStack() as stack:
        server = Service(OwnMariaDb(tmp_path_factory.mktemp("mariadb"), port))
        stack.callback(server.kill)
        server.start()
        yield sa.make_url(server.url).set(drivername="mysql+pymysql")


@pytest.fixture
def database(request, tmp_path):
    """The administrator's engine for a new database with the service's tables."""
    with contextlib.ExitStack() as stack:
        if request.param == "postgresql":
            engine = sa.create_engine(stack.enter_context(own_database("postgresql", tmp_path)))
        else:
            engine = sa.create_engine(request.getfixturevalue("own_mariadb"))
        stack.callback(engine.dispose)
        metadata = service(sa.create_engine("sqlite://"), []).store.table.metadata
        metadata.drop_all(engine)
        metadata.create_all(engine)
        yield engine


@pytest.fixture
def engine_with(database):
    """Create a user with these privileges on each table, and return its engine."""
    is_postgresql = database.name == "postgresql"

    def create(grants):
        user = f"grants_{secrets.token_hex(4)}"
        password = "PASSWORD" if is_postgresql else "IDENTIFIED BY"
        execute(database, f"CREATE USER {user} {password} '{user}'")
        stack.callback(execute, database, f"DROP USER {user}")
        execute(database, *(f"GRANT {what} ON {table} TO {user}" for table, what in grants.items()))
        if is_postgresql:
            stack.callback(execute, database, f"DROP OWNED BY {user}")
            if "durable_delivery" in grants:
                execute(database, f"GRANT USAGE ON SEQUENCE durable_delivery_id_seq TO {user}")
        engine = sa.create_engine(database.url.set(username=user, password=user))
        stack.callback(engine.dispose)
        return engine

    with contextlib.ExitStack() as stack:
        yield create


def process(engine, role, handled, webhook, poll="50ms"):
    settings = {"durable.poll-interval": poll, "outbox.poll-interval": poll}
    return service(engine, handled, settings, event_manager=webhook, roles=role)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@on_servers
def test_each_role_works_with_its_own_grants(engine_with, caplog):
    handled = []
    webhooks = {role: Webhook() for role in _GRANTS}
    web, relay, consumer = (
        process(engine_with(_GRANTS[role]), role, handled, webhook)
        for role, webhook in webhooks.items()
    )

    with web, consumer:
        publish(web, "a1")
        enqueue_mail(web, "mail")
        eventually(lambda: len(handled) == 2)
    publish(service(web.engine, [], event_manager=Webhook(), roles=[]), "a2")
    with relay, consumer:
        eventually(lambda: len(handled) == 3)

    assert sorted(handled) == ["a1", "a2", "mail"]
    assert [len(webhook.sent) for webhook in webhooks.values()] == [1, 1, 0]
    assert warnings_in(caplog) == []


@on_servers
def test_an_erasure_fails_without_a_grant_on_the_durable_tables(engine_with):
    app = service(engine_with({"outbox_message": _ALL}), [])

    with contextlib.closing(app.store), pytest.raises(OutboxStoreError, match=r"denied.*durable_"):
        app.history.erase("order", "a", by="ops", reason="asked")


@on_servers
def test_a_relay_that_may_not_store_is_refused_with_the_grants_to_run(engine_with, database):
    handled = []
    grants = _GRANTS["relay"] | {"durable_delivery": "SELECT"}
    del grants["durable_queue"]
    relay = process(engine_with(grants), "relay", handled, Webhook())
    publish(relay, "a1")

    with pytest.raises(ConfigurationError, match="lacks INSERT, UPDATE on durable_del") as refusal:
        relay.start()
    assert statuses(database) == ["PENDING"]

    execute(database, *(text[text.index("GRANT") :] for text in refusal.value.problems))
    with relay:
        eventually(lambda: statuses(database) == ["SENT"])


@on_servers
def test_a_writer_that_may_not_store_leaves_its_rows_to_the_relay(engine_with, new_engine, caplog):
    handled = []
    unused = Webhook()
    web = process(engine_with(_STORES_EVENTS), "write", handled, unused)
    # On PostgreSQL, only a notification can wake this worker.
    poll = "1h" if web.engine.name == "postgresql" else "50ms"
    worker = process(new_engine(), "relay,consume", handled, Webhook(), poll)

    with web, worker:
        for label in ("a1", "a2"):
            publish(web, label)
            eventually(lambda label=label: label in handled)
        enqueue_mail(web, "mail")
        eventually(lambda: "mail" in handled)
        assert web.health().is_ready

    assert unused.sent == []
    assert warnings_in(caplog) == []


@on_postgresql
@pytest.mark.parametrize(
    ("sender", "worker"), [("write", "relay,consume"), ("write,relay", "consume")]
)
def test_a_worker_is_notified_of_the_deliveries_that_a_sender_stores(new_engine, sender, worker):
    handled = []
    web = process(new_engine(), sender, handled, Webhook(), "1h")

    with web, process(new_engine(), worker, handled, Webhook(), "1h"):
        for label in ("a1", "a2", "a3"):
            publish(web, label)
            eventually(lambda label=label: label in handled, seconds=10)
