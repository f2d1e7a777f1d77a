"""Confirmation by reading Kafka. These tests play the connector's part."""

import contextlib
import datetime as dt
import logging
import time

import attrs
import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from pragmatic_ddd_cdc import CdcError, read_back, topic_reader
from pragmatic_ddd_cdc.read_back import ReadBack, Routes
from pragmatic_ddd_cdc.topic_reader import TopicReader
from pragmatic_ddd_cdc.transforms import transform_properties
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.adapters.cdc.outbox import PAID, SHIPPED, a_message
from tests.support import servers
from tests.support.databases import EVERY_DATABASE, OutboxDatabase, outbox_database
from tests.support.script import needs_fork, run_program
from tests.support.shops.kafka import Topics, a_config, as_user, eventually, unique
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("kafka")
on_every_server = pytest.mark.parametrize("database", EVERY_DATABASE[1:], indirect=True)
on_one_server = pytest.mark.parametrize("database", EVERY_DATABASE[1:2], indirect=True)


@attrs.define
class Stage:
    database: OutboxDatabase
    store: SqlAlchemyOutboxStore
    topics: list[str]
    producer: Producer
    readers: contextlib.ExitStack
    metrics: CountingMetrics = attrs.Factory(CountingMetrics)
    process: ReadBack = attrs.field(init=False)

    def restart(self, **settings):
        reader = TopicReader(a_config(**settings), "shop", None)
        self.readers.callback(reader.close)
        self.process = ReadBack(self.store.cdc, reader, self.metrics)

    def add(self, *ids, **changes):
        self.store.store([a_message(message_id, **changes) for message_id in ids])

    def send(self, *ids, topic=0, seconds_ago=0, producer=None):
        producer = self.producer if producer is None else producer
        timestamp = int((time.time() - seconds_ago) * 1000)
        for message_id in ids:
            headers = {"ce_id": message_id}
            producer.produce(self.topics[topic], partition=0, headers=headers, timestamp=timestamp)
        assert producer.flush(60) == 0

    def rounds(self, count=1, *, passed=False):
        """Run rounds in which the offset has passed either all rows or none."""
        ids = self.store.cdc.waiting_ids() if passed else []
        properties = transform_properties(
            source="/shop",
            topics={PAID: self.topics[0], SHIPPED: self.topics[1]},
            default_topic=self.topics[2],
            heartbeat_topic="heartbeat",
            extract_headers=False,
        )
        routes = Routes(properties, properties)
        return [self.process.confirm(routes, lambda: ids) for _ in range(count)]

    def waiting(self):
        return [row.message_id for row in self.store.cdc.waiting(self.store.cdc.waiting_ids())]

    def skipped(self):
        return self.metrics.count("skipped_by_connector")


@pytest.fixture(scope="module")
def database(request, tmp_path_factory):
    with outbox_database(engine_of(request.param, tmp_path_factory.getbasetemp())) as database:
        yield database


@pytest.fixture
def stage(database, monkeypatch):
    monkeypatch.setattr(read_back, "_READ_SECONDS", 60)
    monkeypatch.setattr(topic_reader, "_TIMEOUT_SECONDS", 60)
    database.clear()
    topics = [unique("events"), unique("other")]
    Topics(servers.kafka_bootstrap()).create(*topics, partitions=1)
    store = SqlAlchemyOutboxStore(database.engine, database.table, mode="cdc")
    producer = Producer({"bootstrap.servers": servers.kafka_bootstrap()})
    with contextlib.ExitStack() as readers:
        stage = Stage(database, store, [*topics, unique("absent")], producer, readers)
        stage.restart()
        # A new partition has no leader for a moment.
        stage.send("of another service")
        stage.send(b"\xff\x00" + b"x" * 300, None, topic=1)
        yield stage


def admin():
    return AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})


def allow(operation, *topics):
    rights = [
        AclBinding(
            *(ResourceType.TOPIC, topic, ResourcePatternType.LITERAL, "User:restricted"),
            *("*", operation, AclPermissionType.ALLOW),
        )
        for topic in topics
    ]
    client = admin()
    for creation in client.create_acls(rights).values():
        creation.result()


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]


@on_every_server
def test_only_rows_on_kafka_are_confirmed_and_skipped_ones_are_stored_again(stage, caplog):
    stage.add("1", "2", "3", "4é")
    stage.send("1")
    stage.send("4é", topic=1)
    assert stage.rounds(3) == [2, 0, 0]
    before = stage.store.cdc.waiting_ids()
    assert (stage.waiting(), stage.skipped()) == (["2", "3"], 0)

    stage.rounds(2, passed=True)

    assert (stage.waiting(), stage.skipped()) == (["2", "3"], 2)
    assert min(stage.store.cdc.waiting_ids()) > max(before)
    (error,) = errors(caplog)
    assert "has skipped 2 events" in error
    assert "2, 3" in error
    assert "has passed 2 events" in caplog.records[0].getMessage()
    assert stage.store.purge(older_than=dt.timedelta()) == 2
    stage.send("2", "3")
    assert stage.rounds() == [2]


@on_one_server
def test_a_record_that_was_read_early_or_is_dated_early_does_not_count_as_skipped(stage):
    stage.send("read early")
    stage.rounds()
    stage.add("read early")  # as when the commit waits for a standby
    assert stage.rounds(2, passed=True) == [0, 1]

    stage.add("dated early")
    stage.topics[0] = unique("events")
    Topics(servers.kafka_bootstrap()).create(stage.topics[0], partitions=1)
    stage.send("dated early", seconds_ago=300)
    stage.restart()

    assert stage.rounds(2, passed=True) == [0, 1]
    assert stage.skipped() == 0


@on_every_server
def test_a_resent_row_is_inserted_again_although_its_earlier_record_is_read(stage):
    stage.add("1")
    stage.send("1")
    stage.rounds()
    OutboxOperations(stage.store).resend(since=dt.datetime(2020, 1, 1, tzinfo=dt.UTC))
    stage.restart()

    assert stage.rounds(passed=True) == [0]

    assert (stage.store.cdc.lag().unconfirmed, stage.skipped()) == (1, 0)
    assert stage.rounds() == [0]


@on_one_server
def test_the_topic_of_a_former_route_is_still_read(stage):
    stage.rounds()
    stage.add("1")
    stage.send("1")
    stage.topics[0] = unique("new")

    assert (stage.rounds(2, passed=True), stage.skipped()) == ([1, 0], 0)


@on_one_server
def test_a_connector_that_skips_everything_does_not_cause_endless_duplicates(stage, caplog):
    stage.add("1")
    stage.rounds(2, passed=True)
    stage.add("2")

    stage.rounds(4, passed=True)

    assert (stage.waiting(), stage.skipped()) == (["1", "2"], 1)
    assert "skipped them again" in errors(caplog)[-1]
    stage.send("1")
    stage.rounds(2, passed=True)
    assert (stage.waiting(), stage.skipped()) == (["2"], 2)


@on_one_server
@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_old_row_stays_unconfirmed_if_its_record_may_have_expired(stage, caplog, is_deleted):
    stage.add("1")
    stage.database.pass_time(dt.timedelta(hours=2))
    with stage.database.engine.begin() as connection:  # that moved the far-future date too
        mark = dt.datetime(9999, 1, 1, tzinfo=dt.UTC)
        connection.execute(stage.database.table.update().values(sent_at=mark))
    if is_deleted:
        client = admin()
        for deletion in client.delete_records([TopicPartition(stage.topics[0], 0, 1)]).values():
            deletion.result()

    stage.rounds(4, passed=True)

    assert (stage.waiting(), stage.skipped()) == (["1"], 0 if is_deleted else 1)
    assert ("may have deleted them" in errors(caplog)[0]) == is_deleted


@on_one_server
@pytest.mark.slow  # Kafka first creates its topic for transactions
def test_an_open_transaction_delays_the_verdict_and_an_aborted_record_confirms_nothing(
    stage, monkeypatch, caplog
):
    other = Producer(
        {"bootstrap.servers": servers.kafka_bootstrap(), "transactional.id": unique("other")}
    )
    other.init_transactions(60)
    other.begin_transaction()
    stage.add("aborted", "behind it")
    stage.send("aborted", producer=other)
    stage.send("behind it")
    with monkeypatch.context() as patch:
        patch.setattr(read_back, "_READ_SECONDS", 0.5)
        patch.setattr(read_back, "_LOG_EVERY_SECONDS", 0.5)
        patch.setattr(topic_reader, "_TIMEOUT_SECONDS", 5)
        assert (stage.rounds(3, passed=True), stage.skipped()) == ([0, 0, 0], 0)
    assert "wait for 2 records" in caplog.text

    other.abort_transaction(60)
    stage.rounds(2, passed=True)

    assert (stage.waiting(), stage.skipped()) == (["aborted"], 1)


@on_one_server
def test_nothing_is_confirmed_or_resent_while_kafka_is_unreachable(stage, monkeypatch):
    monkeypatch.setattr(topic_reader, "_TIMEOUT_SECONDS", 0.2)
    stage.add("1")
    before = stage.store.cdc.waiting_ids()
    with TcpGate(("127.0.0.1", 1)) as gate, gate.shut():
        stage.restart(bootstrap_servers=f"127.0.0.1:{gate.port}")
        for _ in range(2):
            with pytest.raises(CdcError, match=r"cannot read .* from Kafka"):
                stage.rounds(passed=True)

    assert stage.store.cdc.waiting_ids() == before


@on_one_server
def test_nothing_is_confirmed_until_every_topic_may_be_read(stage):
    stage.restart(**as_user("restricted", "restricted", at=servers.kafka_sasl_bootstrap()))
    allow(AclOperation.READ, stage.topics[0])
    allow(AclOperation.WRITE, stage.topics[1])
    stage.add("skipped", event_type=SHIPPED)

    with pytest.raises(CdcError, match=f"Read on .*{stage.topics[1]}.*cdc.read-back = false"):
        stage.rounds(passed=True)
    assert stage.waiting() == ["skipped"]

    stage.send("skipped", topic=1)
    allow(AclOperation.READ, *stage.topics)

    def is_confirmed():
        with contextlib.suppress(CdcError):  # until the broker has applied the permission
            stage.rounds()
        return not stage.waiting()

    eventually(is_confirmed)


@needs_fork
@pytest.mark.slow
def test_a_forked_child_can_drop_its_parents_reader_and_exit():

    done = run_program(
        "tests.adapters.cdc.programs.read_back:drop_the_reader_in_a_child",
        servers.kafka_bootstrap(),
    )

    assert done.stdout.strip() == "0 {}"
