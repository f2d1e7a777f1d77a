"""A topic on each broker that has positions, with the faults that this broker can have.

``ends`` counts the messages that each partition has ever had. ``is_consumed`` returns whether the
group has reported those offsets to the broker.
"""

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition

from pragmatic_ddd_redis.topology import streams_of
from pragmatic_ddd_rocketmq.topology import background_client
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.app.runtime.own_work.generated import brokers
from tests.adapters.app.runtime.positions.generated.model import AGGREGATES
from tests.services import admin, remoting
from tests.support import servers
from tests.support.shops.kafka import Topics
from tests.support.shops.rocketmq import name_servers
from tests.support.waiting import eventually

_PARTITIONS = len(AGGREGATES)


class RedisTopic(brokers.RedisTopic):
    impossible = ()
    only_in_pause = ()
    has_id = False

    def __init__(self):
        super().__init__()
        # Redis hashes the aggregates to the other partition than Kafka and RocketMQ do.
        self._streams = streams_of(self.name, _PARTITIONS)[::-1]

    def ends(self):
        return [
            self._client.xinfo_stream(stream)["entries-added"] if self._client.exists(stream) else 0
            for stream in self._streams
        ]

    def is_consumed(self):
        return all(
            [(group["last-delivered-id"], group["pending"]) for group in self._groups(stream)]
            == [(self._client.xinfo_stream(stream)["last-generated-id"], 0)]
            for stream in self._streams
        )

    def expire(self, starts):
        for stream, start, end in zip(self._streams, starts, self.ends(), strict=True):
            self._client.xtrim(stream, maxlen=end - start, approximate=False)

    def snapshot(self):
        return [self._client.dump(stream) for stream in self._streams]

    def return_to(self, snapshot):
        """A replica that lagged behind takes over, with the groups that it had."""
        with self._client.pipeline() as transaction:
            for stream, dump in zip(self._streams, snapshot, strict=True):
                transaction.delete(stream)
                if dump is not None:
                    transaction.restore(stream, 0, dump)
            transaction.execute()

    def recreate(self):
        self._client.delete(*self._streams)

    def delete_group(self):
        for stream in filter(self._groups, self._streams):
            self._client.xgroup_destroy(stream, self.group)

    def move_group(self, to):
        for stream in filter(self._groups, self._streams):
            self._client.xgroup_setid(stream, self.group, "$" if to == "end" else "0")

    def _groups(self, stream):
        return self._client.xinfo_groups(stream) if self._client.exists(stream) else []


class KafkaTopic(brokers.KafkaTopic):
    impossible = ("lose_tail",)  # it takes a second broker
    only_in_pause = ("delete_group", "move_group")
    has_id = True

    def __init__(self):
        super().__init__()
        self._topics = Topics(servers.kafka_bootstrap())

    def ends(self):
        return [position.offset for position in self._ends()]

    def is_consumed(self):
        return self._topics.committed(self.group, self.name) == dict(enumerate(self.ends()))

    def expire(self, starts):
        offsets = [TopicPartition(self.name, *start) for start in enumerate(starts)]
        for deletion in self._admin.delete_records(offsets).values():
            deletion.result()

    def recreate(self):
        self._admin.delete_topics([self.name])[self.name].result()
        eventually(lambda: not self._topics.exist(self.name))
        self._topics.create(self.name, partitions=_PARTITIONS)

    def delete_group(self):
        try:
            self._admin.delete_consumer_groups([self.group])[self.group].result()
        except KafkaException as error:
            if error.args[0].code() != KafkaError.GROUP_ID_NOT_FOUND:  # deleted twice in a pause
                raise

    def move_group(self, to):
        beginnings = [TopicPartition(self.name, number, 0) for number in range(_PARTITIONS)]
        offsets = self._ends() if to == "end" else beginnings
        request = ConsumerGroupTopicPartitions(self.group, offsets)
        self._admin.alter_consumer_group_offsets([request])[self.group].result()


class RocketMqTopic(brokers.RocketMqTopic):
    impossible = ("lose_tail", "expire")  # it expires only whole files of all topics
    only_in_pause = ()
    has_id = False

    def __init__(self):
        super().__init__()
        self._queues = queues_of(background_client(name_servers(), None), self.name)

    def ends(self):
        return [queue.offsets().stop for queue in self._queues]

    def is_consumed(self):
        return [queue.position_of(self.group) for queue in self._queues] == self.ends()

    def recreate(self):
        self.lose_messages()

    def delete_group(self):
        fields = {"groupName": self.group, "cleanOffset": "true"}
        remoting.request(admin.broker_port(), remoting.RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)

    def move_group(self, to):
        for queue in self._queues:
            queue.store_position(self.group, queue.offsets().stop if to == "end" else 0)
