"""On PostgreSQL, processes with divided roles wake each other without any setting.

The poll intervals are an hour, so only a notification can start a handler in time.
"""

import asyncio
import contextlib
import datetime as dt
import logging
import secrets
import threading
import time

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.background import polling
from pragmatic_ddd.application.durable.scheduler import DeliveryScheduler
from pragmatic_ddd.application.outbox.relay.maintenance import OutboxMaintenance
from pragmatic_ddd_app.runtime.copier import Copier
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.backends.postgresql.notifications import (
    PostgreSqlNotifications,
    channel_of,
)
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.store import listener, notifications
from tests.services.disposable import disposable
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Step,
    an_app,
    on_postgresql,
    publish,
    record,
    rows,
    states,
)
from tests.support.script import needs_fork, run_program
from tests.support.waiting import eventually, holds

pytestmark = on_postgresql

HOURLY = {"outbox.poll-interval": "1h", "durable.poll-interval": "1h"}
WORKER = ["relay", "consume"]
MOMENT = dt.timedelta(milliseconds=300)
PROGRAMS = "tests.adapters.app.runtime.programs.default_notifications"


@pytest.fixture(autouse=True)
def _no_additional_polls(monkeypatch):
    monkeypatch.setattr(polling, "_IDLE_AFTER_SECONDS", 0)
    monkeypatch.setattr(OutboxMaintenance, "due_in", lambda _: HOUR)
    for module in (notifications, listener):  # a shutdown waits however slow the machine is
        monkeypatch.setattr(module, "CLOSE_SECONDS", 20)


@pytest.fixture
def received(database):
    """A function that returns the payloads that were sent since its last call."""
    with database.connect() as connection:
        channel = channel_of(outbox_table(sa.MetaData()), connection)
    url = database.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(url, autocommit=True) as connection:
        payloads = []
        connection.add_notify_handler(lambda notification: payloads.append(notification.payload))
        connection.execute(f"LISTEN {channel}")

        def take():
            connection.execute("SELECT 1")
            taken = payloads.copy()
            payloads.clear()
            return taken

        yield take


def a_service(engine, handler=lambda label: None, settings=None, **arguments):
    app = an_app(engine, HOURLY | (settings or {}), **arguments)

    @app.subscriber("pdf für A4", concurrency=1)
    def render(event: Step) -> None:
        handler(event.label)

    app.subscriber("mail", event_type=Step)(lambda event: None)
    return app


def notification_threads():
    names = {thread.name for thread in threading.enumerate()}
    return names & {"outbox-listener", "outbox-notifier"}


def sessions_named(database, name):
    return rows(database, f"SELECT query FROM pg_stat_activity WHERE application_name = '{name}'")


def await_probe(received):
    """Wait until a new listener has tested its connection, and the relays sleep again."""
    eventually(received)
    holds(lambda: False, MOMENT)


def test_a_commit_wakes_a_separate_worker(new_engine, received):
    handled = []
    web = a_service(new_engine(), roles="write")
    with web, a_service(new_engine(), handled.append, roles=WORKER):
        await_probe(received)
        publish(web, "a1")

        eventually(lambda: handled == ["a1"])


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_a_dedicated_worker_is_woken_and_leaves_no_connection(
    database, new_engine, received, driver
):
    name = secrets.token_hex(6)
    options = {"application_name": name}
    create = create_async_engine if "async" in driver else sa.create_engine
    engine = create(
        database.url.set(drivername=f"postgresql+{driver}"),
        connect_args={"server_settings": options} if driver == "asyncpg" else options,
    )
    handled = []
    dedicated = a_service(engine, handled.append)
    other = a_service(new_engine())

    def publish_elsewhere():
        await_probe(received)
        other.start(subscribers="mail")
        with other:
            await_probe(received)
            publish(other, "a1")  # its eager publisher stores the deliveries
            eventually(lambda: handled == ["a1"])

    async def run():
        async with dedicated.lifespan(roles=WORKER, except_subscribers="mail"):
            await asyncio.to_thread(publish_elsewhere)

    try:
        asyncio.run(run())
    finally:
        other.shutdown()

    eventually(lambda: not sessions_named(database, name) and not notification_threads())


@pytest.mark.parametrize("settings", [{}, {"outbox.notify": True}], ids=["default", "explicit"])
def test_a_busy_worker_wakes_an_idle_one(new_engine, received, monkeypatch, settings):
    started = []
    may_finish = threading.Event()

    def block(label):
        started.append(label)
        may_finish.wait(PATIENCE.total_seconds())

    handled = []
    busy = a_service(new_engine(), block, settings, roles=WORKER)
    idle = a_service(new_engine(), handled.append, settings, roles=WORKER)
    claim_pending = SqlAlchemyOutboxStore.claim_pending

    def claim_only_in_busy(store, **arguments):
        return claim_pending(store, **arguments) if store is busy.store else []

    monkeypatch.setattr(SqlAlchemyOutboxStore, "claim_pending", claim_only_in_busy)
    monkeypatch.setattr(
        Copier, "is_available", lambda copier: copier.outbox.transactions.engine is busy.engine
    )
    with busy, contextlib.ExitStack() as stack:
        stack.callback(may_finish.set)
        await_probe(received)
        publish(busy, "a1")
        eventually(lambda: started)
        holds(lambda: False, MOMENT)
        received()
        stack.enter_context(idle)
        await_probe(received)

        publish(busy, "b1")

        eventually(lambda: handled == ["b1"])


@pytest.mark.parametrize(
    ("payload", "owner", "method"),
    [("", Copier, "copy"), ("deliveries other pdf für A4", SqlAlchemyDeliveryStore, "claim")],
    ids=["commit", "offer"],
)
def test_a_worker_that_finds_nothing_backs_off_and_loses_no_notification(
    database, new_engine, received, monkeypatch, *, payload, owner, method
):
    attempts = []
    attempt = getattr(owner, method)

    def count_attempt(*arguments):
        attempts.append(None)
        return attempt(*arguments)

    handled = []
    worker = a_service(new_engine(), handled.append, roles=WORKER)
    # It sends the same kind of notification for a real event.
    other = a_service(new_engine(), roles="write") if owner is Copier else a_service(new_engine())
    notify = sa.select(
        sa.func.pg_notify(sa.text("'outbox_' || 'outbox_message'::regclass::oid"), payload)
    )
    with worker, contextlib.ExitStack() as stack:
        stack.callback(other.shutdown)
        other.start(subscribers=None if owner is Copier else "mail")
        connection = stack.enter_context(database.connect())
        await_probe(received)
        monkeypatch.setattr(owner, method, count_attempt)
        started = time.monotonic()
        while len(attempts) < 20:
            assert time.monotonic() - started < PATIENCE.total_seconds()
            connection.execute(notify)
            connection.commit()
            time.sleep(0.005)
        seconds = time.monotonic() - started

        publish(other, "a1")  # its one notification arrives during the backoff

        eventually(lambda: handled == ["a1"])

    assert seconds > 0.75  # from the fifth attempt on, each is followed by at least 50 ms


def test_a_worker_without_a_relay_listens_for_its_subscribers(new_engine, received):
    handled = []
    worker = a_service(new_engine(), handled.append)
    other = a_service(new_engine())
    # The public start accepts these roles only with a broker.
    worker._lifecycle._launch(frozenset(["consume"]), None)
    try:
        await_probe(received)
        other.start(subscribers="mail")
        publish(other, "a1")

        eventually(lambda: handled == ["a1"])
    finally:
        other.shutdown()
        worker.shutdown()


def test_a_worker_offers_only_what_it_cannot_start_and_ignores_its_own_offers(
    database, new_engine, received, monkeypatch
):
    woken = []
    wake = DeliveryScheduler.wake_after_backoff

    def record_wake(scheduler, names):
        if threading.current_thread().name == "outbox-listener":
            woken.append(names)
        wake(scheduler, names)

    monkeypatch.setattr(DeliveryScheduler, "wake_after_backoff", record_wake)
    app = a_service(new_engine())
    app.start(except_subscribers="mail")
    try:
        await_probe(received)
        publish(app, "a1")
        eventually(lambda: len(states(database)) == 2)
        assert not holds(lambda: woken, MOMENT)
    finally:
        app.shutdown()

    assert [payload.split(" ", 2)[2] for payload in received() if payload] == ["mail"]


def test_a_writer_notifies_only_while_it_is_started(database, new_engine, received):
    name = secrets.token_hex(6)
    engine = new_engine(connect_args={"application_name": name})
    web = a_service(engine, roles="write")
    publish(web, "a1")
    assert not notification_threads()

    for label in ("b1", "c1"):
        with web:
            assert received() == []
            publish(web, label)
        assert received() == [""]  # the shutdown has waited for it

    publish(web, "d1")
    engine.dispose()
    assert not holds(received, MOMENT)
    eventually(lambda: not sessions_named(database, name) and not notification_threads())


def test_a_notification_that_outlasts_the_shutdown_closes_its_connection(
    database, new_engine, monkeypatch
):
    is_sending = threading.Event()
    may_send = threading.Event()
    pools = []  # garbage collection must not be what closes it
    notify = PostgreSqlNotifications.notify

    def notify_late(self, connection, *arguments):
        pools.append(connection.engine.pool)
        is_sending.set()
        may_send.wait(PATIENCE.total_seconds())
        notify(self, connection, *arguments)

    monkeypatch.setattr(PostgreSqlNotifications, "notify", notify_late)
    monkeypatch.setattr(notifications, "CLOSE_SECONDS", 0.01)
    name = secrets.token_hex(6)
    engine = new_engine(connect_args={"application_name": name})
    with a_service(engine, roles="write") as web:
        publish(web, "a1")
        eventually(is_sending.is_set)
    may_send.set()
    engine.dispose()

    eventually(lambda: not sessions_named(database, name) and not notification_threads())


def test_the_steps_of_a_shutdown_share_one_wait_for_a_hanging_notification(new_engine, monkeypatch):
    is_sending = threading.Event()
    may_send = threading.Event()
    deadlines = []
    close = notifications.Notifier.close

    def hang(*_):
        is_sending.set()
        may_send.wait(PATIENCE.total_seconds())

    def close_and_record(self):
        close(self)
        deadlines.append(self._close_by)

    monkeypatch.setattr(PostgreSqlNotifications, "notify", hang)
    monkeypatch.setattr(notifications, "CLOSE_SECONDS", 0.01)
    monkeypatch.setattr(notifications.Notifier, "close", close_and_record)
    with a_service(new_engine(), roles="write") as web:
        publish(web, "a1")
        eventually(is_sending.is_set)
    may_send.set()
    eventually(lambda: not notification_threads())

    assert len(deadlines) > 1
    assert len(set(deadlines)) == 1


def test_an_async_writer_notifies_before_its_shutdown_ends(database, received):
    async def write():
        engine = create_async_engine(database.url.set(drivername="postgresql+asyncpg"))
        web = a_service(engine, roles="write")
        async with web.lifespan(), web.session() as session, session.begin():
            await session.run_sync(lambda sync_session: record(web, sync_session, "a1"))

    asyncio.run(write())

    assert received() == [""]


@needs_fork
def test_a_script_notifies_at_its_exit_and_its_unstarted_child_does_not(database, received):
    url = database.url.render_as_string(hide_password=False)

    done = run_program(f"{PROGRAMS}:write_in_child_and_parent", url)

    assert (done.returncode, done.stderr, received()) == (0, "", [""])


@pytest.mark.parametrize("case", ["false", "all roles", "custom store", "pg8000", "NullPool"])
def test_it_neither_listens_nor_notifies_nor_warns(database, new_engine, received, caplog, case):
    url = database.url.set(drivername="postgresql+pg8000") if case == "pg8000" else database.url
    engine = new_engine(url, poolclass=sa.NullPool if case == "NullPool" else None)
    arguments = {"roles": ["write", *WORKER] if case == "all roles" else WORKER}
    if case == "false":
        arguments["settings"] = {"outbox.notify": False}
    if case == "custom store":
        arguments["store"] = SqlAlchemyOutboxStore(engine, an_app(new_engine()).store.table)
    handled = []
    with a_service(engine, handled.append, **arguments) as app:
        publish(app, "a1")
        eventually(lambda: handled)
        assert not notification_threads()

    assert received() == []
    assert [entry for entry in caplog.records if entry.levelno >= logging.WARNING] == []


@pytest.mark.service("pgbouncer")
def test_behind_a_pooler_it_notifies_but_does_not_listen(
    database, new_engine, received, tmp_path, caplog
):
    caplog.set_level(logging.DEBUG, listener._logger.name)
    url = database.url
    login = {"user": url.username, "password": url.password or ""}
    with disposable("pgbouncer", tmp_path, server=(url.host, url.port), **login) as pool:
        pooled_url = url.set(port=sa.make_url(pool.url).port)
        engine = new_engine(pooled_url, connect_args={"prepare_threshold": None})
        with a_service(engine, roles=WORKER) as worker:
            eventually(lambda: "only polls" in caplog.text and not notification_threads())
            # The pooler has a single server connection.
            assert rows(engine, "SELECT pg_listening_channels()") == []
            publish(worker, "a1")
            eventually(received)
        engine.dispose()

    assert [entry for entry in caplog.records if entry.levelno >= logging.WARNING] == []


def test_without_the_privilege_to_notify_it_retries_slowly_and_does_not_warn(
    database, new_engine, caplog
):
    caplog.set_level(logging.DEBUG, notifications._logger.name)
    role = f"worker_{secrets.token_hex(6)}"
    engine = new_engine(database.url.set(username=role, password=role))
    with database.begin() as connection:
        connection.exec_driver_sql(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")
        connection.exec_driver_sql(f"GRANT pg_read_all_data, pg_write_all_data TO {role}")
        connection.exec_driver_sql("REVOKE EXECUTE ON FUNCTION pg_notify FROM PUBLIC")
    try:
        handled = []
        with a_service(engine, handled.append, roles=WORKER) as worker:
            eventually(lambda: "permission denied" in caplog.text)
            for label in ("a1", "b1", "c1", "d1", "e1", "f1", "g1", "h1"):
                publish(worker, label)
                eventually(lambda label=label: label in handled)
            assert caplog.text.count("notifying relays failed") < 6
    finally:
        engine.dispose()
        with database.begin() as connection:
            connection.exec_driver_sql("GRANT EXECUTE ON FUNCTION pg_notify TO PUBLIC")
            connection.exec_driver_sql(f"DROP ROLE {role}")

    assert [entry for entry in caplog.records if entry.levelno >= logging.WARNING] == []
