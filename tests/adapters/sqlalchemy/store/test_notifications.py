"""Waking a relay with LISTEN/NOTIFY. The relays here poll once an hour."""

import asyncio
import contextlib
import datetime as dt
import logging
import secrets
import threading

import attrs
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.consumer.adapter import BrokerAdapter
from pragmatic_ddd.application.outbox import BrokerHealth, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import BrokerUnavailableError, ConfigurationError
from pragmatic_ddd.ports import Receipt, Reservation
from pragmatic_ddd.testing.messages import A_MINUTE, a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.backends.postgresql import notifications as postgresql
from pragmatic_ddd_sqlalchemy.backends.postgresql.notifications import channel_of
from pragmatic_ddd_sqlalchemy.store import listener, notifications
from tests.adapters.app.shop import Order, an_app, database
from tests.support import databases, servers
from tests.support.script import needs_fork, run_program
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("postgresql")

DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
LOGGER = "pragmatic_ddd.sqlalchemy.store.notifications"
HOURLY = OutboxRelayConfig(poll_interval=dt.timedelta(hours=1))


@attrs.define
class Publisher:
    sent: list = attrs.field(factory=list)
    longest_call: dt.timedelta = dt.timedelta(seconds=1)
    side_by_side: int = 1

    def publish_stored(self, message):
        self.sent.append(message.message_id)
        return Receipt("sent")


class SilentBroker(BrokerAdapter):
    """Accepts every message, and delivers none."""

    config_prefix = "silent"

    def connect(self): ...

    def disconnect(self): ...

    def send(self, topic, partition, message):
        return "sent"

    def receive(self, topic, partition, group):
        return []

    def acknowledge(self, message): ...

    def has_topic(self, topic):
        return True

    def create_topic(self, topic): ...


@pytest.fixture(scope="module")
def outbox():
    with databases.outbox_database(databases.postgresql_engine()) as outbox:
        yield outbox


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    quick = dt.timedelta(milliseconds=10)
    monkeypatch.setattr(notifications, "_BACKOFF", notifications.Backoff(base=quick, cap=quick))
    for module in (notifications, listener):  # close() waits however slow the machine is
        monkeypatch.setattr(module, "CLOSE_SECONDS", 20)


@pytest.fixture
def writer(outbox):
    outbox.clear()
    with contextlib.closing(
        SqlAlchemyOutboxStore(outbox.engine, outbox.table, notify=True)
    ) as store:
        yield store


@contextlib.contextmanager
def store_on(driver, table, port=None):
    url = sa.make_url(servers.postgresql_url()).set(drivername=f"postgresql+{driver}", port=port)
    engine = (create_async_engine if "async" in driver else sa.create_engine)(url)
    store = SqlAlchemyOutboxStore(engine, table, separate_pool=True, notify=True)
    with contextlib.closing(store):
        yield store
    store.engine.dispose()


@contextlib.contextmanager
def gate():
    url = sa.make_url(servers.postgresql_url())
    with TcpGate((url.host, url.port)) as opened:
        yield opened


@contextlib.contextmanager
def spy(store):
    """Yield a function that closes a store and counts the notifications since its last call."""
    with store.engine.connect() as connection:
        channel = channel_of(store.table, connection)
    url = store.engine.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with psycopg.connect(url, autocommit=True) as connection:
        payloads = []
        connection.add_notify_handler(lambda notification: payloads.append(notification.payload))
        connection.execute(f"LISTEN {channel}")

        def count():
            store.close()
            connection.execute(f"NOTIFY {channel}, 'end'")  # delivered after all earlier ones
            found = payloads.index("end")
            payloads.clear()
            return found

        yield count


def await_listening(wakes, since=0):
    """Wait for the wake-up after connecting, and that of the test notification."""
    eventually(lambda: len(wakes) >= since + 2)


def test_a_commit_wakes_a_sleeping_relay(outbox, writer, monkeypatch):
    publisher, wakes, polled = Publisher(), [], []
    wake, next_due_in = OutboxRelay.wake, SqlAlchemyOutboxStore.next_due_in
    monkeypatch.setattr(OutboxRelay, "wake", lambda self: (wake(self), wakes.append(None)))
    monkeypatch.setattr(
        SqlAlchemyOutboxStore,
        "next_due_in",
        lambda self: (polled.append(None), next_due_in(self))[1],
    )
    with (
        store_on("psycopg", outbox.table) as store,
        OutboxRelay(store=store, publisher=publisher, config=HOURLY),
    ):
        await_listening(wakes)
        for number in (1, 2):  # a round that was still running may have found the first
            polled.clear()
            writer.store([a_message(of=str(number))])
            eventually(lambda number=number: len(publisher.sent) == number and polled)

    assert "outbox-listener" not in [
        thread.name for thread in threading.enumerate() if thread.is_alive()
    ]


@pytest.mark.parametrize("driver", DRIVERS)
def test_each_driver_notifies_listens_and_reconnects(outbox, writer, driver, caplog):
    wakes = []
    caplog.set_level(logging.INFO, LOGGER)
    with (
        gate() as opened,
        store_on(driver, outbox.table, opened.port) as store,
        store.listening(lambda: wakes.append(None)),
    ):
        await_listening(wakes)
        store.store([a_message()])
        eventually(lambda: len(wakes) >= 3)

        with opened.shut():
            eventually(lambda: "listening for outbox notifications failed" in caplog.text)
            before = len(wakes)
        await_listening(wakes, before)
        eventually(lambda: "listening for outbox notifications has recovered" in caplog.text)


@pytest.mark.parametrize(
    "driver", ["psycopg", *(pytest.param(driver, marks=pytest.mark.slow) for driver in DRIVERS[1:])]
)
def test_a_silent_connection_is_replaced(outbox, driver, monkeypatch, caplog):
    monkeypatch.setattr(listener, "_PROBE_AFTER_SECONDS", 0.05)
    monkeypatch.setattr(listener, "_PROBE_TIMEOUT_SECONDS", 0.3)
    caplog.set_level(logging.INFO, LOGGER)
    wakes = []
    with (
        gate() as opened,
        store_on(driver, outbox.table, opened.port) as store,
        store_on("psycopg", outbox.table) as direct,
        listener.Listener(
            store.engine, store.table, direct.internals.notifier, lambda: wakes.append(None)
        ),
    ):
        await_listening(wakes)
        opened.drop_open_connections()
        eventually(lambda: "a test notification did not arrive" in caplog.text)
        eventually(lambda: "listening for outbox notifications has recovered" in caplog.text)


def test_the_notification_follows_the_commit_and_is_not_part_of_it(outbox, writer):
    with spy(writer) as count:
        with outbox.engine.connect() as connection:
            writer.store_in(connection, [a_message()])
            connection.commit()
            assert count() == 0
        assert count() == 1


def test_rows_reserved_for_an_eager_publisher_cause_no_notification(writer):
    with spy(writer) as count:
        writer.store([a_message()], reservation=Reservation(claim_token="mine", grace=A_MINUTE))

        assert count() == 0


def test_a_failed_notification_is_retried_and_does_not_fail_the_commit(writer, monkeypatch, caplog):
    with spy(writer) as count:
        with monkeypatch.context() as patch:
            patch.setattr(postgresql, "_NOTIFY", postgresql.Sql("SELECT pg_notify('', '')"))
            writer.store([a_message()])
            eventually(lambda: "notifying relays failed" in caplog.text)
            caplog.set_level(logging.INFO, LOGGER)
        eventually(lambda: "notifying relays has recovered" in caplog.text)

        assert (writer.backlog().pending, count()) == (1, 1)


@pytest.mark.parametrize("action", ["replay", "skip"])
def test_resolving_a_dead_letter_notifies(outbox, writer, action):
    (stored,) = outbox.store().store([a_message()])
    with outbox.engine.begin() as connection:
        connection.execute(outbox.table.update().values(status="FAILED"))
    arguments = {"by": "ops", "reason": "obsolete"} if action == "skip" else {}
    with spy(writer) as count:
        getattr(writer, action)([stored.message.message_id], **arguments)

        assert count() == 1


def test_notifications_do_not_end_the_backoff_of_a_broker_outage(outbox, writer, monkeypatch):
    publisher, wakes, wake = Publisher(), [], OutboxRelay.wake
    monkeypatch.setattr(OutboxRelay, "wake", lambda self: (wake(self), wakes.append(None)))
    health = BrokerHealth(monotonic=lambda: 0.0)  # the next probe is never due
    health.failed("id", BrokerUnavailableError("id", "topic", "down"))

    with OutboxRelay(store=writer, publisher=publisher, config=HOURLY, health=health):
        for number in range(5):
            before = len(wakes)
            writer.store([a_message(of=f"later-{number}")])
            eventually(lambda before=before: len(wakes) > before)

    assert publisher.sent == []


def test_a_table_has_one_short_channel_however_it_is_named(outbox):
    schema, name = f"Tenant %s.'{secrets.token_hex(4)}", "Outbox " + "x" * 50
    named = sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer), schema=schema)
    plain = sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer))
    with outbox.engine.connect() as connection:  # rolled back
        connection.execute(sa.schema.CreateSchema(schema))
        for table in (named, plain):
            table.create(connection)
        in_schema, in_public = (channel_of(table, connection) for table in (named, plain))
        public = outbox_table(sa.MetaData(), outbox.table.name, schema="public")
        documented = f"SELECT 'outbox_' || '{outbox.table.name}'::regclass::oid"
        assert channel_of(public, connection) == connection.scalar(sa.text(documented))
        connection.execution_options(schema_translate_map={None: schema})

        assert channel_of(plain, connection) == in_schema != in_public


@pytest.mark.parametrize(
    ("url", "options", "got"),
    [
        ("mysql+pymysql://", {}, r"got mysql\+pymysql"),
        ("postgresql+pg8000://", {}, r"got postgresql\+pg8000"),
        ("postgresql+psycopg://", {"poolclass": sa.StaticPool}, "got an engine with StaticPool"),
    ],
)
def test_an_engine_that_cannot_listen_is_rejected_before_connecting(url, options, got):
    with pytest.raises(ConfigurationError, match=f"outbox.notify.*{got}"):
        an_app(sa.create_engine(url, **options), settings={"outbox.notify": "true"})


def test_a_custom_store_must_not_ignore_the_setting(outbox):
    with pytest.raises(ConfigurationError, match=r"SqlAlchemyOutboxStore\(..., notify=True\)"):
        an_app(outbox.engine, store=outbox.store(), settings={"outbox.notify": True})


@pytest.mark.slow
@needs_fork
def test_a_forked_child_notifies_its_listening_parent_before_it_exits(outbox):
    done = run_program(
        "tests.adapters.sqlalchemy.store.programs.notifications:notify_from_forked_children",
        outbox.table.name,
        servers.postgresql_url(),
        timeout_seconds=90,
    )

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_an_eager_publisher_without_a_relay_notifies_for_the_rows_it_leaves(tmp_path):
    with database("postgresql", tmp_path) as engine:
        app = an_app(
            engine,
            roles="write",
            event_manager=SilentBroker,
            topic="shop",
            settings={"outbox.notify": True},
        )
        with app, spy(app.store) as count:
            assert count() == 0
            app._lifecycle.runtime.senders.eager.wake_relay()
            assert count() == 1


def test_the_setting_makes_sessions_of_any_engine_notify(tmp_path):
    with database("postgresql", tmp_path) as engine:
        app = an_app(engine, roles=[], settings={"outbox.notify": True})
        other = sa.create_engine(engine.url, poolclass=sa.NullPool)
        app.outbox.attach(other)
        with spy(app.store) as count:
            for number, bind in enumerate([engine, other]):
                with orm.Session(bind) as session, session.begin():
                    session.add(Order(id=number).pay(1))
                assert count() == 1

            async def pay():
                url = engine.url.set(drivername="postgresql+asyncpg")
                app = an_app(create_async_engine(url), roles=[], settings={"outbox.notify": True})
                async with app.lifespan(), app.session() as session, session.begin():
                    session.add(Order(id=2).pay(1))

            asyncio.run(pay())
            assert count() == 1


def test_an_engine_notifies_although_it_shares_its_id_with_a_collected_one(outbox, monkeypatch):
    contains = sa.event.contains  # it goes by id(), so it can be wrong in this way
    monkeypatch.setattr(sa.event, "contains", lambda *args: args[1] == "checkin" or contains(*args))
    with store_on("psycopg", outbox.table) as store, spy(store) as count:
        store.store([a_message()])

        assert count() == 1


def fail_to_start(*_):
    raise RuntimeError("can't start new thread")


def test_a_notifier_without_a_thread_starts_at_the_next_commit(writer, monkeypatch, caplog):
    with spy(writer) as count:
        with monkeypatch.context() as patch:
            patch.setattr(notifications, "start_thread", fail_to_start)
            writer.store([a_message(of="1")])
        writer.store([a_message(of="2")])

        assert count() == 1
    assert "cannot notify relays" in caplog.text


def test_a_relay_polls_if_its_listener_gets_no_thread(outbox, writer, monkeypatch, caplog):
    class UnavailableThread(listener.JoinableThread):
        start = fail_to_start

    monkeypatch.setattr(listener, "JoinableThread", UnavailableThread)
    outbox.store().store([a_message("paid")])
    publisher = Publisher()

    with OutboxRelay(store=writer, publisher=publisher, config=HOURLY):
        eventually(lambda: publisher.sent == ["paid"])

    assert "this process only polls" in caplog.text
