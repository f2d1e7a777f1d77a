"""What is a gap on Kafka and what is not, for an application's consumer."""

import time

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.consumer import EVERYBODY
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_kafka.messages import outgoing
from pragmatic_ddd_kafka.topic_reader import open_reader
from tests.broker_suites.stored_positions import (
    PATIENCE_SECONDS,
    Worker,
    a_message,
    check_often,
    slow_database,
    wait_for_gap,
    warnings_in,
)
from tests.support import servers
from tests.support.durable.aging import age_tables
from tests.support.durable.service import HOUR
from tests.support.shops.kafka import Topics, eventually, unique

pytestmark = pytest.mark.service("kafka")


def _result(futures):
    (future,) = futures.values()
    return future.result()


class Log:
    """A topic with one partition at first, as its publisher and its administrator see it."""

    def __init__(self, **settings):
        self.name = unique("positions")
        self.servers = servers.kafka_bootstrap()
        self.topics = Topics(self.servers)
        self.admin = AdminClient({"bootstrap.servers": self.servers})
        self.topics.create(self.name, partitions=1, **settings)

    def publish(self, *numbers, partition=0, age_seconds=0):
        producer = Producer({"bootstrap.servers": self.servers, "linger.ms": 0})
        for number in numbers:
            self._produce(producer, number, partition, age_seconds)

    def publish_in_transaction(self, number, *, is_aborted=False):
        producer = Producer({"bootstrap.servers": self.servers, "transactional.id": unique("shop")})
        producer.init_transactions(PATIENCE_SECONDS)
        producer.begin_transaction()
        self._produce(producer, number, 0)
        finish = producer.abort_transaction if is_aborted else producer.commit_transaction
        finish(PATIENCE_SECONDS)

    def add_partition(self):
        """The controller responds before the broker knows the partition."""
        _result(self.admin.create_partitions([NewPartitions(self.name, 2)]))
        eventually(lambda: 1 in self.admin.list_topics(self.name).topics[self.name].partitions)

    def expire(self, before):
        _result(self.admin.delete_records([TopicPartition(self.name, 0, before)]))

    def recreate(self):
        _result(self.admin.delete_topics([self.name]))
        eventually(lambda: not self.topics.exist(self.name))
        self.topics.create(self.name, partitions=1)

    def first_offset(self):
        config = KafkaConfig(bootstrap_servers=self.servers)
        with open_reader(config, unique("reader"), self.name, None) as reader:
            return reader.first_records({0: 0})[0].offset

    def wait_for_report(self, worker, offsets):
        def committed():
            return self.topics.committed(worker.group, self.name)

        eventually(lambda: committed() == offsets, committed)

    def _produce(self, producer, number, partition, age_seconds=0):
        """Send each record in a batch of its own, so that a consumer can fetch them one by one."""
        record = outgoing(a_message(number), self.name, EVERYBODY, source="/sales")
        producer.produce(
            self.name,
            record.value,
            record.key,
            headers=list(record.headers),
            partition=partition,
            timestamp=round((time.time() - age_seconds) * 1000),
        )
        assert producer.flush(PATIENCE_SECONDS) == 0


@pytest.fixture
def log(request):
    return Log(**getattr(request, "param", {}))


@pytest.fixture
def worker(log, group, tmp_path, monkeypatch):
    check_often(monkeypatch)
    return Worker(folder=tmp_path, url=f"kafka://{log.servers}", topic=log.name, group=group)


def test_the_markers_of_transactions_are_not_a_gap_even_after_they_have_expired(
    log, worker, caplog
):
    log.publish_in_transaction(1)
    log.publish_in_transaction(-1, is_aborted=True)
    with worker.application("earliest"):
        worker.wait_for(1)
        log.wait_for_report(worker, {0: 4})
    log.publish_in_transaction(2)
    with worker.application():
        worker.wait_for(1, 2)
        log.wait_for_report(worker, {0: 6})

    log.expire(before=6)
    log.publish(3)

    worker.read(1, 2, 3)
    assert warnings_in(caplog) == []


@pytest.mark.slow  # the broker's cleaner runs every 15 s
@pytest.mark.parametrize(
    "log",
    [{"cleanup_policy": "compact", "segment_ms": "1", "min_cleanable_dirty_ratio": "0"}],
    indirect=True,
)
def test_compaction_of_read_and_unread_records_is_not_a_gap(log, worker):
    log.publish(1, 2)
    worker.read(1, 2)
    for number in (3, 4, 5):  # each new producer takes long enough to start another segment
        log.publish(number)

    eventually(lambda: log.first_offset() == 3, log.first_offset, seconds=90)

    worker.read(1, 2, 4, 5)


def test_records_that_expire_under_a_lagging_consumer_are_a_gap(log, worker):
    worker.settings["kafka.client-settings"] = (
        "queued.min.messages=1",
        "max.partition.fetch.bytes=1",
    )
    with worker.application() as app:
        with slow_database() as is_waiting:
            log.publish(0)
            assert is_waiting.wait(PATIENCE_SECONDS)
            log.publish(*range(1, 51))
            log.expire(before=50)

        gap = wait_for_gap(app)

    assert "of partition 0 expired unread" in gap
    assert " to 49)" in gap
    assert worker.handled == list(range(len(worker.handled)))


def test_a_partition_that_is_added_later_is_read_from_its_beginning(log, worker):
    log.publish(1)
    with worker.application("now"):
        log.publish(2)
        worker.wait_for(2)
    log.add_partition()
    log.publish(3, 4, partition=1)

    with worker.application("now"):
        worker.wait_for(2, 3, 4)
        log.wait_for_report(worker, {0: 2, 1: 2})


def test_after_a_gap_it_reads_the_records_of_a_producer_whose_clock_is_behind(log, worker):
    log.publish(0, age_seconds=120)
    with worker.application("now"):
        log.publish(1, 2)
        worker.wait_for(1, 2)
    log.recreate()
    log.publish(3, age_seconds=60)
    log.publish(4)
    age_tables(worker.application().engine, HOUR)

    worker.application().seek(log.name, to="after-gap")

    worker.read(1, 2, 3, 4)


def test_an_adopted_offset_beyond_the_end_of_a_copied_topic_is_a_gap(log, worker):
    """A copy on another cluster starts at offset 0, but the group's offsets were not translated."""
    log.publish(1, 2)
    commit(log, worker, 7)

    with worker.application() as app:
        gap = wait_for_gap(app)
        with pytest.raises(ConfigurationError, match="seek to a time"):
            app.seek(log.name, to="after-gap")

    assert "partition 0 ends at offset 2, but it was read up to offset 7" in gap
    assert worker.handled == []


def commit(log, worker, offset):
    offsets = ConsumerGroupTopicPartitions(worker.group, [TopicPartition(log.name, 0, offset)])
    _result(log.admin.alter_consumer_group_offsets([offsets]))


def test_start_now_skips_nothing_in_a_partition_where_a_known_group_has_no_offset(log, worker):
    log.add_partition()
    log.publish(1)
    commit(log, worker, 1)
    log.publish(2, partition=1)

    with worker.application("now"):
        worker.wait_for(2)


def test_start_now_is_refused_if_such_a_partition_has_older_records(log, worker):
    log.add_partition()
    log.publish(1, partition=1)
    log.publish(2)
    commit(log, worker, 1)

    with pytest.raises(ConfigurationError, match="only some partitions"):
        worker.application("now").start()


def test_a_topic_that_is_recreated_and_refilled_under_a_running_consumer_is_a_gap(log, worker):
    with worker.application() as app:
        log.publish(1)
        worker.wait_for(1)
        log.wait_for_report(worker, {0: 1})
        log.recreate()
        log.publish(2, 3)

        wait_for_gap(app)

    assert worker.handled == [1]


def test_members_with_an_eager_strategy_resume_at_the_stored_positions(log, worker, caplog):
    worker.settings["kafka.client-settings"] = ("partition.assignment.strategy=range",)
    worker.settings["kafka.session-timeout"] = "4s"  # a heartbeat announces the rebalance
    log.add_partition()
    log.publish(1)
    with worker.application("now"):
        log.publish(2)
        worker.wait_for(2)
        with caplog.at_level("INFO", "pragmatic_ddd"), worker.application():
            eventually(lambda: caplog.text.count("was assigned") == 2)
            log.publish(3, partition=1)
            worker.wait_for(2, 3)
            log.publish(4)
            worker.wait_for(2, 3, 4)
        log.publish(5, partition=1)
        worker.wait_for(2, 3, 4, 5)
        log.wait_for_report(worker, {0: 3, 1: 2})

    assert warnings_in(caplog) == []
