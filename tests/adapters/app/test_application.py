"""``Application`` on a sync engine: delivery, subscribers, roles and its life cycle."""

import asyncio
import collections
import datetime as dt
import signal
import subprocess
import sys
import threading
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.consumer import BrokerAdapter, BrokerAdapterConfig
from pragmatic_ddd.application.event_origin import origin_of
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    ConfigurationError,
    EventSerializationError,
    OutboxSchemaError,
    OutboxStoreError,
)
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    Versioned,
    create_sqlite_engine,
    outbox_table,
)
from tests.adapters.app.shop import (
    QUICK_RETRY,
    Order,
    OrderEvent,
    Paid,
    Parcel,
    Shipped,
    an_app,
    column,
    database,
)
from tests.support import servers
from tests.support.custom_broker import CustomBroker, custom_broker
from tests.support.script import child_environment
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


def commit(engine, *aggregates):
    with orm.Session(engine) as session:
        session.add_all(aggregates)
        session.commit()


def recording(app, name="record", **options):
    seen = []
    app.subscriber(name, event_type=OrderEvent, **options)(seen.append)
    return seen


def resend_all(engine):
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE outbox_message SET status = 'PENDING', sent_at = NULL, claim_token = NULL, "
            "due_at = created_at"
        )


def test_a_commit_is_published_without_waiting_for_a_poll(engine):
    app = an_app(engine, roles="write,relay,consume", settings={"outbox.poll-interval": "1h"})
    seen = recording(app)

    with app:
        commit(engine, Order(id=1).pay(1))
        with app.unit_of_work() as work:
            work.get(Order, 1).pay(2).ship()
            work.commit()
        assert app.wait_until_idle()

    assert [getattr(event, "cents", None) for event in seen] == [1, 2, None]


def test_a_handler_takes_effect_once_despite_a_failure_and_a_duplicate(engine):
    app, calls = an_app(engine), []

    @app.subscriber("packing", retry=QUICK_RETRY)
    def pack(event: Paid, session: orm.Session):
        calls.append(event.cents)
        session.add(Parcel(order_id=1, cents=event.cents))
        session.flush()
        if len(calls) == 1:
            raise TimeoutError

    with app:
        commit(engine, Order(id=1).pay(1).pay(2))
        assert app.wait_until_idle()
        resend_all(engine)
        assert app.wait_until_idle()

    assert calls == [1, 1, 2]
    assert column(engine, "SELECT cents FROM parcels ORDER BY id") == [1, 2]


def test_a_handler_that_asks_for_a_unit_of_work_can_raise_further_events(engine):
    app, seen = an_app(engine), []

    @app.subscriber("shipping")
    def ship(event: "Paid", work: "IUnitOfWork"):
        work.get(Order, int(event.aggregate_id)).ship()

    @app.subscriber("record")
    def record(event: Paid | Shipped):
        seen.append(type(event))

    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()

    assert seen == [Paid, Shipped]


def test_an_async_subscriber_runs_without_an_application_loop(engine):
    app, seen = an_app(engine), []

    @app.subscriber("record")
    async def record(event: Paid):
        await asyncio.sleep(0)
        seen.append(event.cents)

    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()

    assert seen == [1]


def test_events_stored_before_the_start_warn_once_and_are_delivered_later(engine, caplog):
    app = an_app(engine)
    seen = recording(app)
    commit(engine, Order(id=1).pay(1))
    commit(engine, Order(id=2).pay(2))

    assert warning_codes(caplog).count("application-not-started") == 1
    with app:
        assert app.wait_until_idle()
    assert len(seen) == 2


def test_the_application_restarts_after_a_shutdown_and_leaves_no_threads(engine):
    before = set(threading.enumerate())
    app = an_app(engine)
    seen = recording(app)

    for order_id in (1, 2):
        with app:
            app.start()
            commit(engine, Order(id=order_id).pay(order_id))
            assert app.wait_until_idle()

    assert [event.cents for event in seen] == [1, 2]
    assert not app.is_running
    eventually(
        lambda: (
            {thread.name for thread in set(threading.enumerate()) - before} <= {"watchdog-outbox"}
        )
    )


def test_without_a_broker_a_writer_leaves_its_events_to_the_process_that_consumes(engine, caplog):
    worker, web = an_app(engine, roles=["relay", "consume"]), an_app(engine, roles=["write"])
    in_worker, in_web = recording(worker), recording(web)

    with web:
        commit(engine, Order(id=1).pay(1))
    assert web.store.backlog().pending == 1
    with worker:
        assert worker.wait_until_idle()

    assert (len(in_web), len(in_worker)) == (0, 1)
    assert not caplog.records


def test_the_running_application_publishes_although_another_was_created_before_its_start(engine):
    first = an_app(engine, headers=lambda: {"app": "first"})
    an_app(engine, headers=lambda: {"app": "second"})
    seen = recording(first)

    with first:
        commit(engine, Order(id=1).pay(1))
        assert first.wait_until_idle()

    assert origin_of(seen[0]).headers["app"] == "first"


def test_ports_are_replaced_by_arguments(tmp_path):
    engine, metrics, sent = create_sqlite_engine(tmp_path / "a.db"), CountingMetrics(), []
    metadata = sa.MetaData()
    store = SqlAlchemyOutboxStore(engine, outbox_table(metadata, "own_outbox"))

    class RecordingBroker(CustomBroker):
        def _send(self, message, topic, addressee):
            sent.append(message.event_type)
            return super()._send(message, topic, addressee)

    manager = custom_broker("shop", RecordingBroker)
    app = an_app(engine, metadata=metadata, store=store, metrics=metrics, event_manager=manager)
    metadata.create_all(engine)
    Order.__table__.create(engine)
    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()

    assert column(engine, "SELECT status FROM own_outbox") == ["SENT"]
    assert "outbox_message" not in metadata.tables
    assert (sent, metrics.count("published")) == ([Paid.event_type], 1)
    engine.dispose()


def test_an_event_that_is_not_listed_is_rejected_before_the_commit(engine):
    an_app(engine, events=[Paid])

    with pytest.raises(EventSerializationError, match=r"add Shipped to .*events="):
        commit(engine, Order(id=1).ship())

    assert column(engine, "SELECT id FROM orders") == []


def test_an_event_too_large_for_the_broker_is_rejected_before_the_commit(engine):
    an_app(engine, broker="kafka://127.0.0.1:29092", topic="shop", roles=[])

    with pytest.raises(EventSerializationError, match=r"1000000 .* kafka\.largest-body-bytes"):
        commit(engine, Order(id=1).pay(1, note="x" * 1_100_000))
    commit(engine, Order(id=2).pay(1, note="x" * 900_000))

    assert column(engine, "SELECT id FROM orders") == [2]


@pytest.mark.parametrize("table", ["outbox_message", "durable_delivery", "durable_timer"])
def test_a_missing_table_stops_the_start(engine, table):
    app = an_app(engine)
    app.subscriber("packing", event_type=Paid)(lambda *_: None)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"DROP TABLE {table}")

    with pytest.raises(OutboxSchemaError, match=rf"(?s){table}.*create_all"):
        app.start()

    assert not app.is_running


@pytest.mark.service("postgresql")
def test_the_relay_works_while_the_application_holds_its_only_connection(tmp_path):
    with database("postgresql", tmp_path) as other:
        engine = sa.create_engine(other.url, pool_size=1, max_overflow=0)
        app = an_app(engine)
        seen = recording(app)
        commit(engine, Order(id=1).pay(1))

        with engine.connect(), app:
            assert app.wait_until_idle()

        engine.dispose()
    assert len(seen) == 1


_WORKER = "tests.adapters.app.programs.async_worker"


@pytest.mark.extended
def test_run_works_until_sigterm(engine, tmp_path):
    an_app(engine, roles=[])
    commit(engine, Order(id=1).pay(7))
    command = [sys.executable, "-W", "error", "-m", _WORKER]

    with subprocess.Popen(
        command, cwd=tmp_path, env=child_environment(), stdout=subprocess.PIPE, text=True
    ) as worker:
        line = worker.stdout.readline()
        worker.send_signal(signal.SIGTERM)

    assert (line, worker.returncode) == ("paid 7\n", 0)
    assert column(engine, "SELECT status FROM outbox_message") == ["SENT"]


@pytest.mark.extended
def test_the_run_command_takes_an_application(engine, tmp_path):
    an_app(engine, roles=[])
    commit(engine, Order(id=1).pay(7))

    done = subprocess.run(
        [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--once", "--app", f"{_WORKER}:app"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert (done.stdout, done.returncode) == ("paid 7\n", 0), done.stderr


class LoopbackAdapter(BrokerAdapter):
    """A program's own adapter, which receives the messages that it has sent."""

    config_prefix = "loopback"

    def __init__(self, serializer):
        super().__init__(serializer, BrokerAdapterConfig())
        self.messages = collections.deque()

    def connect(self): ...

    def disconnect(self): ...

    def send(self, topic, partition, message):
        self.messages.append(message)
        return topic

    def receive(self, topic, partition, group):
        return [self.messages[0]] if self.messages else []

    def acknowledge(self, message):
        self.messages.popleft()

    def has_topic(self, topic):
        return True

    def create_topic(self, topic): ...


def test_a_failed_start_can_be_repeated_with_an_event_manager_instance(engine):
    manager = LoopbackAdapter(OrjsonEventSerializer(EventTypeRegistry(Paid, Shipped)))
    app = an_app(engine, event_manager=manager, topic="shop")
    seen = recording(app)
    app.store.table.drop(engine)
    with pytest.raises(OutboxSchemaError):
        app.start()
    app.store.table.create(engine)

    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()
        assert app.event_manager is manager

    assert len(seen) == 1


def test_a_nested_block_leaves_the_application_running(engine):
    app = an_app(engine)

    with app:
        with app:
            pass
        assert app.is_running
    assert not app.is_running


def test_a_subscriber_that_exits_does_not_stop_the_subscribers_loop(engine):
    app, calls = an_app(engine), []

    @app.subscriber("record", retry=QUICK_RETRY)
    async def record(event: Paid):
        calls.append(asyncio.get_running_loop())
        if len(calls) == 1:
            sys.exit()

    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()

    assert len(calls) == 2


@pytest.mark.parametrize("topic", [{"topic": "shop"}, {"settings": {"event.topic.default": "a"}}])
def test_a_topic_without_a_broker_fails_the_start_even_with_subscribers(engine, topic):
    app = an_app(engine, broker=None, **topic)

    with pytest.raises(ConfigurationError, match="broker is None, so no other service"):
        app.start()
    recording(app)
    with pytest.raises(ConfigurationError, match="broker is None, so no other service"):
        app.start()


@pytest.mark.parametrize("arguments", [{}, {"group": "billing"}])
def test_the_start_warns_of_a_group_that_a_custom_event_manager_ignores(engine, caplog, arguments):
    with an_app(engine, event_manager=custom_broker("shop"), **arguments):
        assert ("group does not reach" in caplog.text) == bool(arguments)


@pytest.mark.service("mariadb")
def test_the_start_fails_if_the_database_never_responds():
    url = sa.make_url(servers.mariadb_url())
    with TcpGate((url.host, url.port)) as gate, gate.silent():
        engine = sa.create_engine(url.set(port=gate.port))

        with pytest.raises(OutboxStoreError):
            an_app(engine, settings={"outbox.store-timeout": "300ms"}).start()


def test_a_failed_subscriber_is_logged_with_its_traceback(engine, caplog):
    app, failures = an_app(engine), [KeyError("k")]

    @app.subscriber("packing", retry=QUICK_RETRY)
    def pack(event: Paid):
        if failures:
            raise failures.pop()

    with app:
        commit(engine, Order(id=1).pay(1))
        assert app.wait_until_idle()

    assert "subscriber 'packing' failed and will retry" in caplog.text
    assert "raise failures.pop()" in caplog.text


def test_a_locked_sqlite_file_names_the_cause(tmp_path):
    engine = create_sqlite_engine(tmp_path / "a.db", busy_timeout=dt.timedelta())

    with engine.begin(), pytest.raises(sa.exc.OperationalError, match="even if it only reads"):
        engine.begin().__enter__()

    engine.dispose()


@pytest.mark.parametrize("key", [7, uuid.UUID(int=7)])
def test_a_unit_of_work_loads_an_aggregate_by_the_id_in_its_event(engine, key):
    class Own(orm.DeclarativeBase):
        pass

    class Loan(Own, Versioned, AggregateRoot, name="app.loan"):
        __tablename__ = "loans"
        id: orm.Mapped[type(key)] = orm.mapped_column(primary_key=True)

    Own.metadata.create_all(engine)
    commit(engine, Loan(id=key))

    with an_app(engine).unit_of_work() as work:
        assert work.get(Loan, Shipped(aggregate_id=key).aggregate_id).id == key
        with pytest.raises(AggregateNotFoundError):
            work.get(Loan, "seven")
