"""A group whose offsets are gone, and records that were deleted unread."""

import argparse
import datetime as dt
import time

import pytest
import sqlalchemy as sa
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from pragmatic_ddd.ports.consumer import EVERYBODY
from pragmatic_ddd_app import Application
from pragmatic_ddd_kafka.messages import outgoing
from tests.broker_suites.durable_brokers import Counted
from tests.broker_suites.lost_positions import (
    ExpiryTests,
    a_message,
    lag_findings,
    printed_commands,
)
from tests.support import servers
from tests.support.shops.kafka import Topics, eventually

pytestmark = pytest.mark.service("kafka")


def _result(futures):
    (future,) = futures.values()
    return future.result()


def _parsed(command):
    parser = argparse.ArgumentParser()
    for option in ("--bootstrap-server", "--group", "--topic"):
        parser.add_argument(option, required=True)
    for flag in ("--reset-offsets", "--execute"):
        parser.add_argument(flag, action="store_true", required=True)
    target = parser.add_mutually_exclusive_group(required=True)
    target.add_argument("--to-datetime", type=dt.datetime.fromisoformat)
    target.add_argument("--to-earliest", action="store_true")
    assert command[0] == "kafka-consumer-groups.sh"
    return parser.parse_args(command[1:])


class TestKafka(ExpiryTests):
    over = "kafka"
    settings_without_wait = {"kafka.auto-offset-reset": "latest"}  # noqa: RUF012

    @pytest.fixture(autouse=True)
    def _connect(self):
        self.admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
        self.producer = Producer({"bootstrap.servers": servers.kafka_bootstrap()})

    def create_topic(self, worker):
        Topics(servers.kafka_bootstrap()).create(worker.topic, retention_ms="-1")

    def publish(self, worker, number, *, days_ago, partition=0):
        record = outgoing(a_message(number), worker.topic, EVERYBODY, source="/shop")
        self.producer.produce(
            worker.topic,
            record.value,
            record.key,
            headers=list(record.headers),
            partition=partition,
            timestamp=int((time.time() - days_ago * 86400) * 1000),
        )
        assert self.producer.flush(30) == 0

    def forget_position(self, worker):
        _result(self.admin.delete_consumer_groups([worker.group]))

    def is_absent(self, worker):
        try:
            members = _result(self.admin.describe_consumer_groups([worker.group])).members
        except KafkaException:  # the group does not exist
            members = []
        offsets = Topics(servers.kafka_bootstrap()).committed(worker.group, worker.topic)
        return not members and not offsets

    def run(self, command):
        """Send the requests of Kafka's tool, which the test server lacks."""
        options = _parsed(command)
        admin = AdminClient({"bootstrap.servers": options.bootstrap_server})
        wanted = OffsetSpec.earliest()
        if options.to_datetime:
            wanted = OffsetSpec.for_timestamp(int(options.to_datetime.timestamp() * 1000))
        offsets = []
        for number in admin.list_topics(timeout=30).topics[options.topic].partitions:
            partition = TopicPartition(options.topic, number)
            offset = _result(admin.list_offsets({partition: wanted})).offset
            if offset < 0:
                offset = _result(admin.list_offsets({partition: OffsetSpec.latest()})).offset
            offsets.append(TopicPartition(options.topic, number, offset))
        request = ConsumerGroupTopicPartitions(options.group, offsets)
        stored = _result(admin.alter_consumer_group_offsets([request]))
        assert not any(partition.error for partition in stored.topic_partitions)

    def delete_messages(self, worker, count):
        _result(self.admin.delete_records([TopicPartition(worker.topic, 0, count)]))

    def test_an_old_record_in_a_partition_that_is_new_to_the_group_is_handled(self, tmp_path):
        worker = self.worker_that_has_read(tmp_path, 30, 10)
        worker.age_deliveries(purged=1)
        self.publish(worker, 3, days_ago=20, partition=1)

        with worker.application():
            worker.wait_for(3)

    def test_static_members_leave_if_they_find_the_loss_only_after_joining(
        self, tmp_path, monkeypatch
    ):
        worker = self.worker_without_position(tmp_path)
        worker.settings = {
            "kafka.group-instance-id": "worker",
            "kafka.consumer-threads": 2,
            "kafka.session-timeout": "5m",
        }
        monkeypatch.setattr(
            "pragmatic_ddd_kafka.subscription.Subscription.open",
            lambda subscription: subscription._join(),
        )

        with worker.application() as app:
            resume, _ = printed_commands(app)
            eventually(lambda: self.is_absent(worker))
            assert worker.handled == []
            self.run(resume)
            worker.wait_for(3)

    def test_expiry_on_a_foreign_topic_is_an_error_unless_it_may_be_a_marker(self, tmp_path):
        worker = self.worker_that_has_read(tmp_path, 0)
        reader = Application.service(
            "shop",
            worker.application().engine,
            metadata=sa.MetaData(),
            broker=f"kafka://{servers.kafka_bootstrap()}",
            topic=f"{worker.topic}-own",
            group=worker.group,
            events=[Counted],
        )
        reader.subscriber("journal", event_type=Counted, topic=worker.topic)(lambda _: None)

        for count, severity in ((2, "warning"), (3, "error")):
            self.publish(worker, count, days_ago=0)
            self.delete_messages(worker, count)
            assert [finding.severity for finding in lag_findings(reader)] == [severity]
