"""``doctor`` finds each planted problem, and none on a healthy system."""

import asyncio
import contextlib
import datetime as dt
import itertools
import secrets
import threading
import time

import amqp
import attrs
import pytest
import redis
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource
from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered, failed
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    Versioned,
    durable_tables,
    id_segment_table,
    outbox_archive_table,
    outbox_table,
)
from pragmatic_ddd_sqlalchemy.operations.doctor import checks
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, DatabaseChecks
from tests.adapters.app.shop import (
    ASYNC_DRIVERS,
    FAST_RETRIES,
    Base,
    Order,
    Paid,
    Shipped,
    an_app,
    database,
)
from tests.adapters.sqlalchemy.store.test_inserts_routing import role
from tests.services.mariadb import SET_UP, MariaDb
from tests.services.port import Port
from tests.services.service import Service
from tests.support import servers
from tests.support.databases import EVERY_DATABASE, READ_COMMITTED, OutboxDatabase, own_database
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

AN_HOUR = dt.timedelta(hours=1)
on_servers = pytest.mark.parametrize("shared", EVERY_DATABASE[1:], indirect=True)
on_postgresql = pytest.mark.parametrize("shared", EVERY_DATABASE[1:2], indirect=True)
on_mariadb = pytest.mark.parametrize("shared", EVERY_DATABASE[2:], indirect=True)
on_sqlite = pytest.mark.parametrize("shared", ["sqlite"], indirect=True)


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def shared(request, tmp_path_factory):
    with database(request.param, tmp_path_factory.mktemp("checks")) as engine:
        yield engine


@pytest.fixture
def new_app(shared):
    """Return a factory of applications on a database with empty tables."""
    with contextlib.ExitStack() as stack:

        def create(url=shared.url, options=None, **arguments):
            if options is None:
                options = {} if shared.name == "sqlite" else {"isolation_level": READ_COMMITTED}
            engine = sa.create_engine(url, **options)
            stack.callback(engine.dispose)
            app = an_app(engine, **arguments)
            stack.callback(app.store.close)
            return app

        yield create
    tables = ["outbox_message", "outbox_destination", "orders"]
    tables += [table.name for table in durable_tables(Base.metadata)]
    execute(shared, *(f"DELETE FROM {table}" for table in tables))


@pytest.fixture
def app(new_app):
    return new_app()


def execute(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(sa.text(statement))


def with_subscriber(app, topic=None):
    @app.subscriber("packing", topic=topic)
    def pack(event: Paid, session: orm.Session): ...

    return app


def run(app, check, **options):
    """Run one check, and return its result."""
    results = app.run_checks(skip=set(CHECKS) - {check}, **options)
    return results[CHECKS.index(check)]


def only(result, status):
    """Return the text of a result's single finding."""
    (finding,) = result.findings
    assert result.status == status
    return f"{finding.problem}; {finding.fix}"


def store(app, *names, **fields):
    """Store messages whose names start with their aggregate's id, as in ``a-1``."""
    event = {"event_type": Paid.event_type, "payload": payload_of(app)}
    messages = [a_message(name, of=name.partition("-")[0]) for name in names]
    return app.store.store([attrs.evolve(message, **event | fields) for message in messages])


def payload_of(app):
    return app.outbox.encoding.serializer.serialize(Paid(aggregate_id=1, cents=5))


def claim(app, stored):
    return app.store.claim([row.id for row in stored], lease=A_MINUTE)


def age(app):
    OutboxDatabase(app.store.engine, app.store.table).pass_time(AN_HOUR)


def test_a_healthy_system_with_live_traffic_has_no_findings(new_app):
    app, stop = with_subscriber(new_app(detect_gaps=[Order])), threading.Event()
    ids = itertools.count(1)

    def write():
        while not stop.wait(0.005):
            with app.session() as session, session.begin():
                session.add(Order(id=next(ids)).pay(5))

    with app:
        writer = threading.Thread(target=write)
        writer.start()
        try:
            eventually(app.operations.count)
            findings = app.diagnose()
        finally:
            stop.set()
            writer.join()

    assert findings == []


def test_nothing_is_changed_and_no_id_is_used(app):
    (first,) = store(app, "a-1")
    before = app.operations.search()

    results = with_subscriber(app).run_checks()

    skipped = {"broker", "topics", "cdc", "consumer-lag"}
    skipped |= {"long-transactions"} if app.engine.name == "sqlite" else set()
    assert {result.check for result in results if result.status != "ok"} == skipped
    assert app.operations.search() == before
    assert store(app, "a-2")[0].id == first.id + 1


@pytest.mark.parametrize(
    "driver",
    [
        *ASYNC_DRIVERS[:2],
        *(
            pytest.param(*driver.values, marks=[*driver.marks, pytest.mark.slow])
            for driver in ASYNC_DRIVERS[2:]
        ),
    ],
)
def test_an_async_engine_is_checked(driver, tmp_path):
    with database(driver, tmp_path) as plain:
        options = {} if plain.name == "sqlite" else {"isolation_level": READ_COMMITTED}
        app = an_app(create_async_engine(plain.url.set(drivername=driver), **options))
        store(app, "a-1", event_type="gone")
        app.store.close()

        findings = asyncio.run(asyncio.to_thread(app.diagnose))

    assert [finding.check for finding in findings] == ["decoding"]


def test_a_missing_outbox_skips_the_checks_that_read_it(new_app, shared):
    missing = outbox_table(sa.MetaData(), "missing")
    app = new_app(store=SqlAlchemyOutboxStore(new_app().engine, missing))

    results = {result.check: result for result in app.run_checks()}

    assert "missing does not exist; run your migrations" in only(results["schema"], "error")
    assert sum(len(result.findings) for result in results.values()) == 1
    for check in ("relay", "retries", "dead-letters", "decoding"):
        assert results[check].status == "skipped"


def test_missing_tables_and_indexes_are_found(new_app, shared, request):
    metadata = sa.MetaData()
    table = outbox_table(metadata, "other")
    archive = outbox_archive_table(metadata, "other_archive")
    own_store = SqlAlchemyOutboxStore(new_app().engine, table, archive=archive)
    app = with_subscriber(new_app(metadata=metadata, store=own_store))
    table.create(shared)
    archive.create(shared)
    request.addfinalizer(lambda: archive.drop(shared))  # doctor would examine it in later tests
    id_segment_table(metadata)
    on = " ON {}" if shared.name in ("mysql", "mariadb") else ""
    execute(shared, "DROP INDEX other_due" + on.format("other"))
    min(archive.indexes, key=lambda index: index.name).drop(shared)

    outbox, archived, segments = run(app, "schema").findings
    execute(shared, archived.fix)

    assert (outbox.severity, archived.severity, segments.severity) == ("error", "warning", "error")
    assert "missing index other_due" in outbox.problem
    assert "id_segment does not exist" in segments.problem
    assert run(app, "schema").findings == (outbox, segments)


def test_deliveries_and_timers_are_not_reported_as_ok_without_their_tables(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    app = an_app(engine, metadata=sa.MetaData())
    app.store.table.create(engine)

    assert run(app, "schema").status == "error"
    for check in ("deliveries", "timers"):
        result = run(app, check)
        assert result.status == "skipped"
        assert result.skip_reason == "cannot read the durable tables: see schema and grants"
    engine.dispose()


def test_a_missing_sqlite_file_is_not_created(tmp_path):
    (finding,) = an_app(sa.create_engine(f"sqlite:///{tmp_path}/shop.db")).diagnose()

    assert "shop.db does not exist" in finding.problem
    assert list(tmp_path.iterdir()) == []


@on_servers
def test_an_unresponsive_database_raises_within_the_timeout(new_app, shared):
    with TcpGate((shared.url.host, shared.url.port)) as gate:
        app = new_app(shared.url.set(port=gate.port), settings={"outbox.store-timeout": "200ms"})
        block = gate.shut if shared.name == "postgresql" else gate.silent  # libpq waits 2 s
        with block(), pytest.raises(OutboxStoreError):
            app.diagnose()


def allow_delivery_ids(admin, limited):
    """On PostgreSQL, the table of the deliveries has a sequence."""
    execute(admin, f"GRANT USAGE ON SEQUENCE durable_delivery_id_seq TO {limited.url.username}")


def grants_without_the_outbox():
    records = [Base.metadata.tables[name] for name in ("outbox_destination", "outbox_format")]
    cancellations = Base.metadata.tables["durable_cancellation"]
    grants = dict.fromkeys([*durable_tables(Base.metadata), cancellations], "ALL")
    return grants | dict.fromkeys(records, "SELECT, INSERT")


def check_grants(admin, new_app):
    tables = Base.metadata.tables
    grants = grants_without_the_outbox()
    grants[tables["outbox_message"]] = "SELECT, INSERT"
    grants[tables["durable_queue"]] = "SELECT"
    with role(admin, grants) as limited, admin.connect():
        app = with_subscriber(new_app(limited.url))
        outbox, queues, *sequences = run(app, "grants").findings
        assert "lacks UPDATE, DELETE on outbox_message" in outbox.problem
        assert "lacks INSERT, UPDATE, DELETE on durable_queue" in queues.problem
        execute(admin, queues.fix, *(sequence.fix for sequence in sequences))
        assert run(app, "grants", roles=[]).status == "ok"
        assert "lacks UPDATE on" in only(run(app, "grants", roles="write"), "error")

        execute(admin, outbox.fix)
        assert app.diagnose() == []
        execute(admin, run(app, "long-transactions").skip_reason.partition(": ")[2])
        assert run(app, "long-transactions").status == "ok"

    with role(admin, {tables["orders"]: "SELECT"}) as stranger:
        results = {result.check: result for result in new_app(stranger.url).run_checks()}
        outbox, *_ = results["grants"].findings
        assert "lacks SELECT, INSERT, UPDATE, DELETE on outbox_message" in outbox.problem
        assert results["grants"].status == "error"
        assert results["decoding"].status == results["relay"].status == "skipped"
        assert "could not be completed" in only(run(new_app(stranger.url), "decoding"), "error")


@on_postgresql
def test_missing_grants_are_found_and_their_fixes_work(shared, new_app):
    check_grants(shared, new_app)


@on_postgresql
def test_a_writer_that_may_not_store_deliveries_gets_a_note(shared, new_app):
    tables = Base.metadata.tables
    grants = grants_without_the_outbox() | {tables["outbox_message"]: "ALL"}
    del grants[tables["durable_delivery"]]
    with role(shared, grants) as limited:
        app = new_app(limited.url)
        of_writer = run(app, "grants", roles="write")
        of_relay = run(app, "grants", roles="write,relay")

    assert (of_writer.status, of_relay.status) == ("ok", "error")
    assert "leaves its events to a relay" in of_writer.notes[0].problem


@on_postgresql
def test_a_consumer_needs_no_privilege_on_the_outbox(shared, new_app):
    with role(shared, grants_without_the_outbox()) as limited:
        allow_delivery_ids(shared, limited)
        results = with_subscriber(new_app(limited.url)).run_checks(roles="consume")

    assert [result.findings for result in results if result.findings] == []
    assert "may not read the outbox" in results[CHECKS.index("decoding")].skip_reason


class OwnMariaDb(MariaDb):
    """A private server, because the user of the shared one may not grant privileges."""

    def __init__(self, folder, port):
        self._port, self.folder = port, folder
        self._data, self._set_up = folder / "data", folder / "set_up.sql"

    def prepare(self):
        super().prepare()
        self._set_up.write_text(SET_UP.replace("@'%';", "@'%' WITH GRANT OPTION;"))


@pytest.mark.slow
@pytest.mark.service("mariadb")
def test_missing_grants_and_a_read_only_server_on_mariadb(tmp_path):
    def new_app(url):
        return an_app(sa.create_engine(url, poolclass=sa.NullPool, isolation_level=READ_COMMITTED))

    with Port.kept(1) as port, contextlib.ExitStack() as stack:
        server = Service(OwnMariaDb(tmp_path, port))
        stack.callback(server.kill)
        server.start()
        url = sa.make_url(server.url).set(drivername="mysql+pymysql")
        admin = new_app(url).engine
        Base.metadata.create_all(admin)
        check_grants(admin, new_app)
        execute(admin, "SET GLOBAL read_only = 1")
        assert "read-only" in only(run(new_app(url), "grants"), "error")


@on_postgresql
def test_a_serial_id_needs_its_sequence(shared, new_app):
    table = outbox_table(sa.MetaData(), "serial")
    table.create(shared)
    execute(
        shared,
        "ALTER TABLE serial ALTER id DROP IDENTITY",
        "CREATE SEQUENCE ids OWNED BY serial.id",
        "ALTER TABLE serial ALTER id SET DEFAULT nextval('ids')",
    )
    with role(shared, grants_without_the_outbox() | {table: "ALL"}) as limited:
        allow_delivery_ids(shared, limited)
        app = new_app(store=SqlAlchemyOutboxStore(limited, table))
        assert "GRANT USAGE ON SEQUENCE public.ids" in only(run(app, "grants"), "error")


@on_postgresql
def test_a_read_only_database_is_an_error(new_app, shared):
    url = shared.url.update_query_dict({"options": "-c default_transaction_read_only=on"})

    assert "read-only" in only(run(new_app(url), "grants"), "error")


@on_servers
def test_isolation_levels_and_autocommit(new_app):
    serializable = new_app(options={"isolation_level": "SERIALIZABLE"})
    autocommit = new_app(options={"connect_args": {"autocommit": True}})

    assert "SERIALIZABLE instead of READ" in only(run(serializable, "isolation"), "warning")
    assert "AUTOCOMMIT" in only(run(autocommit, "isolation"), "error")


@on_mariadb
def test_the_default_level_of_mariadb_is_accepted(new_app):
    assert run(new_app(options={}), "isolation").status == "ok"


def test_sqlite_without_wal_is_a_warning(tmp_path):
    (tmp_path / "shop.db").touch()
    url = f"sqlite:///file:{tmp_path}/shop.db?vfs=unix-none&uri=true"
    app = an_app(sa.create_engine(url, poolclass=sa.NullPool), prepare_sqlite=True)

    assert "journal mode is delete" in only(run(app, "isolation"), "warning")


@on_servers
def test_a_long_transaction_is_found_only_in_this_database(new_app, shared, tmp_path):
    is_postgresql, moment = shared.name == "postgresql", dt.timedelta(microseconds=1)
    zone = {} if is_postgresql else {"init_command": "SET time_zone = '+09:00'"}
    app = new_app(shared.url.update_query_dict(zone))
    with own_database("postgresql" if is_postgresql else "mariadb", tmp_path) as url:
        neighbor = DatabaseChecks(
            SqlAlchemyOutboxStore(sa.create_engine(url)), long_transaction=moment
        )
        with shared.connect() as idle:
            idle.exec_driver_sql("SELECT * FROM orders")

            def is_found():
                time.sleep(0.15)  # InnoDB refreshes its list only after 0.1 s without a read
                return run(app, "long-transactions", long_transaction=moment).findings

            eventually(is_found)
            assert "transaction open for" in is_found()[0].problem
            assert run(app, "long-transactions").status == "ok"
            assert neighbor.run()[CHECKS.index("long-transactions")].status == "ok"


def test_overdue_rows_and_expired_leases_need_a_relay(app):
    store(app, "a-1", "a-2")
    claim(app, store(app, "b-1"))
    assert run(app, "relay").status == "ok"
    age(app)
    app.store.mark_sent(delivered(*claim(app, store(app, "eager-1"))))
    claim(app, store(app, "eager-2"))

    assert "no relay is making progress: events of 2 aggregates" in only(run(app, "relay"), "error")


def test_a_relay_that_never_started_is_a_warning_before_events_are_overdue(app, monkeypatch):
    monkeypatch.setattr(checks, "_MAX_RECHECK_DELAY", dt.timedelta())
    store(app, "a-1")
    OutboxDatabase(app.store.engine, app.store.table).pass_time(dt.timedelta(seconds=15))

    def relay(**arguments):
        results = DatabaseChecks(app.store, **arguments).run(skip=set(CHECKS) - {"relay"})
        return results[CHECKS.index("relay")]

    assert "no relay seems to be running" in only(relay(), "warning")
    assert relay(config=OutboxRelayConfig(poll_interval=A_MINUTE)).status == "ok"


def test_unpurged_rows_reveal_that_only_an_eager_publisher_runs(app, new_app):
    app.store.mark_sent(delivered(*claim(app, store(app, "a-1"))))
    OutboxDatabase(app.store.engine, app.store.table).pass_time(3 * AN_HOUR)
    short = new_app(settings=FAST_RETRIES | {"outbox.retention": "1h"})

    assert run(app, "relay").status == "ok"
    assert "have not been purged, such as a-1" in only(run(short, "relay"), "warning")


def test_a_draining_backlog_is_not_reported(app):
    store(app, "a-1", "b-1", "c-1")
    age(app)

    batch = app.store.claim_pending(batch_size=1, lease=A_MINUTE)
    assert run(app, "relay").status == "ok"
    app.store.mark_sent(delivered(*batch))
    assert run(app, "relay").status == "ok"
    age(app)
    assert run(app, "relay").status == "error"


def test_blocked_aggregates_are_not_blamed_on_the_relay(app):
    app.store.mark_failed(failed(*claim(app, store(app, "a-1")), error="rejected"))
    store(app, "a-2")
    age(app)

    (finding,) = app.diagnose()

    assert (finding.check, finding.severity) == ("dead-letters", "warning")
    assert "1 dead letter, such as a-1: rejected" in finding.problem


@on_sqlite
@pytest.mark.service("redis")
def test_a_broker_outage_is_not_blamed_on_the_relay(new_app):
    server, topic = sa.make_url(servers.redis_url()), f"checks-{secrets.token_hex(4)}"
    with TcpGate((server.host, server.port)) as gate:
        url = f"redis://127.0.0.1:{gate.port}"
        app = new_app(broker=url, topic=topic, roles="relay")
        store(app, *(f"{number}-1" for number in range(300)))
        age(app)  # before the start, or the relay's first attempt could be aged too
        with gate.shut(), app:
            eventually(lambda: app.operations.status().blocked)
            results = {result.check: result for result in app.run_checks()}

    assert results["relay"].status == "ok"
    assert "overdue event" in only(results["retries"], "warning")
    assert (results["broker"].status, results["topics"].status) == ("error", "skipped")


@on_sqlite
@pytest.mark.service("redis")
def test_the_broker_checks_every_topic(new_app):
    topic, own = (f"checks-{secrets.token_hex(4)}" for _ in range(2))
    settings = {"event.topic.subscriber.packing": own, "redis.partitions": 1}
    app = with_subscriber(
        new_app(
            broker=servers.redis_url(),
            topic=topic,
            group=topic,
            settings=settings,
        )
    )
    assert app.diagnose() == []

    with redis.Redis.from_url(servers.redis_url()) as client:
        client.set(own, "not a stream", ex=10)
        (finding,) = app.diagnose()

    assert finding.check == "topics"
    assert own in finding.problem


@on_sqlite
@pytest.mark.service("redis")
def test_the_dead_letters_of_the_group_are_a_warning(new_app):
    name = f"checks-{secrets.token_hex(4)}"

    def decode(_message):
        raise RuntimeError("out of boxes")

    settings = FAST_RETRIES | {"redis.partitions": 1}
    arguments = {"topic": name, "group": name, "formats": {name: decode}, "settings": settings}
    app = with_subscriber(new_app(broker=servers.redis_url(), **arguments))

    with redis.Redis.from_url(servers.redis_url()) as client:
        with app:
            client.xadd(name, {"data": "{}"})
            eventually(app.dead_letters.search)
        (finding,) = app.diagnose()
        client.delete(*client.keys(f"*{name}*"))

    assert (finding.check, finding.severity) == ("dead-letters", "warning")
    assert f"group {name} has 1 dead letter" in finding.problem
    assert "the decoder failed with RuntimeError at test_checks.py:" in finding.problem


@on_sqlite
@pytest.mark.service("rabbitmq")
def test_dead_letters_on_rabbitmq_are_counted_without_a_delivery(new_app):
    name, url = f"checks-{secrets.token_hex(4)}", servers.rabbitmq_url()
    app = with_subscriber(new_app(broker=url, topic=name, group=name), name)
    queue, server = f"{name}-dead-letter", sa.make_url(url)
    login = {"userid": server.username, "password": server.password}
    with amqp.Connection(f"{server.host}:{server.port}", confirm_publish=True, **login) as client:
        channel = client.channel()
        channel.queue_declare(queue, exclusive=False, auto_delete=False, durable=True)
        try:
            channel.basic_publish(amqp.Message(b"{}"), routing_key=queue)
            result = app.run_checks()[CHECKS.index("dead-letters")]
            is_redelivered = channel.basic_get(queue).delivery_info["redelivered"]
        finally:
            channel.queue_delete(queue)

    assert f"group {name} has 1 dead letter" in only(result, "warning")
    assert not is_redelivered


@on_sqlite
@pytest.mark.service("redis")
def test_dead_letters_that_the_user_may_not_read_are_skipped(new_app):
    name, server = f"checks-{secrets.token_hex(4)}", sa.make_url(servers.redis_url())
    url = f"redis://{name}:secret@{server.host}:{server.port}"
    with redis.Redis.from_url(servers.redis_url()) as client:
        rules = "on", ">secret", "~*", "+info", "+xlen"
        client.xadd(f"{name}-dead-letter", {"data": "{}"})
        client.execute_command("ACL", "SETUSER", name, *rules)
        try:
            app = with_subscriber(new_app(broker=url, topic=name, group=name), name)
            results = app.run_checks()
        finally:
            client.acl_deluser(name)
            client.delete(f"{name}-dead-letter")

    assert "cannot read the dead letters" in results[CHECKS.index("dead-letters")].skip_reason
    assert [result.findings for result in results if result.findings] == []


@on_sqlite
@pytest.mark.service("kafka")
def test_only_a_consumer_needs_the_topics_of_its_group(new_app):
    name = f"checks-{secrets.token_hex(4)}"
    app = new_app(broker=f"kafka://{servers.kafka_bootstrap()}", topic=name, group=name)

    def missing(**options):
        return [
            finding.problem.split()[1] for r in app.run_checks(**options) for finding in r.findings
        ]

    assert missing() == [name]
    with_subscriber(app)
    assert missing() == [name]
    app.subscriber("billing", event_type=Shipped, topic=name)(lambda _: None)
    assert missing(roles="write,relay") == [name]
    assert missing() == [name, f"{name}-dead-letter"]


def test_rows_above_the_limit_of_the_broker_are_found(new_app):
    settings = {"redis.largest-body-bytes": 2000}
    app = new_app(broker=servers.redis_url(), topic="shop", settings=settings)
    store(app, "a-1", payload=b"x" * 2000)
    store(app, "b-1", payload="é".encode() * 1001)

    assert "1 unsent event, such as b-1" in only(run(app, "size-limits"), "error")


@on_mariadb
def test_max_allowed_packet_must_exceed_the_largest_payload(new_app):
    app = new_app(largest_payload_bytes=2**30)

    assert "set max_allowed_packet" in only(run(app, "size-limits"), "warning")


def test_undecodable_rows_are_grouped(app):
    app.store.mark_sent(delivered(*claim(app, store(app, "sent-1", event_type="gone"))))
    store(app, *(f"ok-{number}" for number in range(600)))
    app.store.mark_failed(failed(*claim(app, store(app, "a-1", event_type="gone"))))
    store(app, "a-2", "a-3", event_type="gone")
    for name in ("b-1", "b-2"):
        wrong = payload_of(app).replace(b'"cents":5', f'"cents":"{name}"'.encode())
        store(app, name, payload=wrong)
    store(app, "c-1", event_version=2)
    progress = []

    result = run(app, "decoding", on_progress=lambda *pair: progress.append(pair))

    assert [finding.problem.partition(":")[0] for finding in result.findings] == [
        "cannot decode 3 unsent events of gone version 1, such as a-1",
        "cannot decode 2 unsent events of app.order.paid version 1, such as b-1",
        "cannot decode 1 unsent event of app.order.paid version 2, such as c-1",
    ]
    assert result.status == "error"
    assert progress == [(500, 606), (606, 606)]


@on_sqlite
def test_no_query_scans_the_sent_rows(new_app, shared):
    app = new_app(broker=servers.redis_url(), topic="shop")
    store(app, "a-1")
    age(app)
    steps = []

    @sa.event.listens_for(app.engine, "checkout")
    def count_steps(connection, *_):
        connection.set_progress_handler(lambda: steps.append(1), 100)

    def cost():
        steps.clear()
        app.run_checks(skip=["broker"])
        return len(steps)

    def send(numbers):
        store(app, *(f"{number}-1" for number in numbers))
        sent = "UPDATE outbox_message SET status = 'SENT', sent_at = due_at"
        execute(app.engine, f"{sent} WHERE message_id <> 'a-1'")
        age(app)

    send(range(100))  # the sample of receipts that shows an earlier format
    before = cost()
    send(range(100, 2100))

    assert cost() < before + 20


def test_aggregates_without_a_version_are_found():
    class Local(orm.DeclarativeBase): ...

    class Cart(Local, AggregateRoot, name="checks.cart"):
        __tablename__ = "carts"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    class GiftCart(Cart): ...

    class Stock(Local, Versioned, AggregateRoot, name="checks.stock"):
        __tablename__ = "stock"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    app = an_app(sa.create_engine("sqlite://"), metadata=Local.metadata)

    assert ".Cart has no version" in only(run(app, "aggregates"), "warning")
    app.engine.dispose()


def settings_result(settings, **arguments):
    engine = sa.create_engine("sqlite:///missing/never-opened.db", poolclass=sa.NullPool)
    app = Application.service(
        "shop",
        engine,
        metadata=sa.MetaData(),
        events=[Paid, Shipped],
        settings=settings,
        **arguments,
    )
    return run(app, "settings")


ON_REDIS = {"broker": servers.redis_url(), "topic": "shop"}


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("batch_size", "outbox.batch-size"),
        ("outbox.relay.batch-size", "outbox.batch-size"),
        ("outbox.eagr.workers", "outbox.eager.workers"),
        ("event.topic.app.order.payed", "event.topic.app.order.paid"),
        ("event.topics.default", "event.topic.default"),
        ("reddis.partitions", "redis.partitions"),
        ("OUTBOX_BATCHSIZE", "OUTBOX_BATCH_SIZE"),
        ("OUTBX_LEASE", "OUTBOX_LEASE"),
        ("DURABLE_RETENSION", "DURABLE_RETENTION"),
        ("REDIS_PARTITION", "REDIS_PARTITIONS"),
        ("EVENT_TOPIC_APP_ORDER_SHIPED", "EVENT_TOPIC_APP_ORDER_SHIPPED"),
        ("PRAGMATIC_DDD_DATABSE", "PRAGMATIC_DDD_DATABASE"),
    ],
)
def test_a_misspelt_setting_is_found(name, meant, monkeypatch):
    if name.isupper():
        monkeypatch.setenv(name, "hunter2")

    text = only(settings_result({} if name.isupper() else {name: "hunter2"}, **ON_REDIS), "warning")

    assert name in text
    assert f"did you mean {meant}?" in text
    assert "hunter2" not in text


@pytest.mark.parametrize(
    ("key", "fix"),
    [
        ("pragmatic-ddd.outbox.max-attempts", "set outbox.max-attempts"),
        ("pragmatic-ddd.compensation.mode", "remove it"),
    ],
)
def test_a_setting_of_the_java_starter_is_found(key, fix):
    text = only(settings_result({key: "5"}, **ON_REDIS), "warning")

    assert key in text
    assert fix in text


def test_the_prefix_of_the_environment_is_respected(monkeypatch):
    for name in ("OUTBOX_LEESE", "REDIS_HOST", "CONSUMER_GROUP"):
        monkeypatch.setenv(f"SHOP_{name}", "1min")

    text = only(settings_result(EnvironmentConfigurationSource("SHOP_"), **ON_REDIS), "warning")

    assert "did you mean SHOP_OUTBOX_LEASE?" in text


def test_valid_and_foreign_settings_are_not_reported(monkeypatch):
    for name in ("OUTBOX_RELAY_SERVICE_HOST", "REDIS_VERSION", "KAFKA_HEAP_OPTS", "INBOX_PATH"):
        monkeypatch.setenv(name, "x")
    for name in ("WORKERS", "DATABASE_URL", "APP", "EVENT_TOPIC_APP_ORDER_REFUNDED"):
        monkeypatch.setenv(name, "x")
    for name in ("REDIS_TLS", "REDIS_TIMEOUT", "REDIS_GROUP", "REDIS_CONSUMER_GROUP_ID"):
        monkeypatch.setenv(name, "x")
    monkeypatch.setenv("OUTBOX_EAGER_WORKERS", "2")
    settings = FAST_RETRIES | {
        "durable.retention": "7d",
        "event.topic.app.order.paid": "paid",
        "event.topic.subscriber.elsewhere": "other",
        "redis.cache.url": "x",
        "kafka.client-id": "x",
        "shop.mail.host": "x",
    }

    assert settings_result(settings, **ON_REDIS).findings == ()


@on_sqlite
@pytest.mark.parametrize(
    "arguments", [{"skip": ["shema"]}, {"skip": "broker"}, {"long_transaction": dt.timedelta()}]
)
def test_an_invalid_argument_is_named(app, arguments):
    with pytest.raises(ValueError, match=next(iter(arguments))):
        app.run_checks(**arguments)


@on_sqlite
def test_a_java_topic_key_is_reported_with_its_replacement(new_app):
    java = {"event.topic.event.Paid": "payments"}

    finding = only(run(new_app(settings=java), "settings"), "warning")

    assert "event.topic.event.Paid" in finding
    assert "set event.topic.app.order.paid" in finding
    both = java | {"event.topic.app.order.paid": "payments"}
    assert run(new_app(settings=both), "settings").status == "ok"
