"""The shop on each real broker, with what that broker can be made to forget.

``supports`` has the choices for a story. ``drop`` deletes messages, and returns the labels of those
that remain. An offset counts the messages that a partition has ever had.
"""

import contextlib
import datetime as dt
import re
from types import MappingProxyType

import amqp
import attrs
import redis
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_rabbitmq.broker_address import BrokerAddress
from pragmatic_ddd_rocketmq.topology import background_client
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.app.runtime.absence.generated_stories import FOREIGN, JOB, VERSIONED
from tests.adapters.app.runtime.absence.shop import Shop, age_tables
from tests.services import admin, remoting
from tests.support import servers
from tests.support.brokers.catalogue import broker
from tests.support.durable.service import Echo, Step, record, rows
from tests.support.shops.kafka import Topics
from tests.support.shops.rocketmq import name_servers
from tests.support.waiting import eventually

_PARTITIONS = (0, 1)
_DELETE_TOPIC_IN_BROKER = 215
_SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Step, Echo))
# A story decides when the outbox is purged, so the relay that sends must not do it.
_NO_PURGE = MappingProxyType({"outbox.retention": "365d", "durable.retention": "365d"})


def labels_in(payloads):
    return set(re.findall(r'"label": ?"(\w+)"', str(list(payloads))))


class _StoryShop(Shop):
    """It sends each event in the way that its aggregate stands for."""

    supports = MappingProxyType({})

    def send_all(self, events):
        with self.app(_NO_PURGE, roles=["write", "relay"]) as app:
            with app.session() as session, session.begin():
                for kind, label in events:
                    if label[0] == JOB:
                        enqueue(session, kind(label=label))
                    elif label[0] in FOREIGN:
                        app.event_manager.publish(kind(aggregate_id=label[0], label=label))
                    elif label[0] not in VERSIONED:
                        record(app, session, label, kind)
            for event in events:
                if event.label[0] in VERSIONED:
                    self.store_unsent(event, version=int(event.label[1:]))
            eventually(lambda: not self._has_unsent())

    def store_unsent(self, event, version=None):
        """Store a row that waits for a relay."""
        kind, label = event
        message = direct_message(kind(aggregate_id=label[0], label=label), _SERIALIZER)
        self.store.store([attrs.evolve(message, aggregate_type="order", aggregate_version=version)])


class RedisShop(_StoryShop):
    def ends(self):
        return [self.redis.xlen(stream) for stream in self.streams]

    def positions(self):
        return [self.redis.xlen(stream) - len(self._unread(stream)) for stream in self.streams]

    def set_positions(self, offsets):
        for stream, offset in zip(self.streams, offsets, strict=True):
            ids = ["0", *(entry_id for entry_id, _ in self.redis.xrange(stream))]
            self.redis.xgroup_setid(stream, self.group, ids[offset])

    def drop(self, kept_shares):
        for stream, share in zip(self.streams, kept_shares, strict=True):
            kept = int(len(self._unread(stream)) * share)
            self.redis.xtrim(stream, maxlen=kept, approximate=False)
        return labels_in(self.redis.xrange(stream) for stream in self.streams)

    def resume(self, error):
        """Run the first command that the error names."""
        command = re.search("`redis-cli (.+?)`", error)[1]
        with contextlib.suppress(redis.ResponseError):  # the error outlasts the command
            self.redis.execute_command(*command.split())


class _OtherShop(_StoryShop):
    """Its group has a unique name, because these brokers do not keep a group within a topic."""

    over: str

    def __init__(self, engine):
        super().__init__(engine)
        self.group = f"{self.topic}-group"
        del self.settings["redis.partitions"]
        self.settings |= broker(self.over).settings

    def app(self, settings=(), **options):
        return super().app(settings, broker=broker(self.over).url, **options)

    def pass_time(self, duration):
        age_tables(self.engine, duration)

    def is_read(self):
        return self.positions() == self.ends()


class KafkaShop(_OtherShop):
    over = "kafka"

    def __init__(self, engine):
        super().__init__(engine)
        self._client = {"bootstrap.servers": servers.kafka_bootstrap()}
        self._admin = AdminClient(self._client)
        Topics(servers.kafka_bootstrap()).create(self.topic, partitions=2, retention_ms="-1")
        self._exit.callback(lambda: _results(self._admin.delete_topics([self.topic])))
        self._partitions = [TopicPartition(self.topic, number) for number in _PARTITIONS]
        self._pauses = []

    def ends(self):
        return self._offsets(OffsetSpec.latest())

    def positions(self):
        request = ConsumerGroupTopicPartitions(self.group, self._partitions)
        (found,) = _results(self._admin.list_consumer_group_offsets([request]))
        committed = {position.partition: position.offset for position in found.topic_partitions}
        starts = self._offsets(OffsetSpec.earliest())
        return [max(committed[number], starts[number]) for number in _PARTITIONS]

    def set_positions(self, offsets):
        request = ConsumerGroupTopicPartitions(self.group, self._at(offsets))
        (stored,) = _results(self._admin.alter_consumer_group_offsets([request]))
        assert not any(partition.error for partition in stored.topic_partitions)

    def pass_time(self, duration):
        super().pass_time(duration)
        self._pauses.append((self.ends(), duration // dt.timedelta(milliseconds=1)))

    def drop(self, kept_shares):
        partitions = zip(self.positions(), self.ends(), kept_shares, strict=True)
        starts = [end - int((end - position) * share) for position, end, share in partitions]
        _results(self._admin.delete_records(self._at(starts)))
        return labels_in(message.value() for message in self._records())

    def forget_position(self):
        """Also replace the records with aged copies: only now do their timestamps matter."""
        records = self._records()
        _results(self._admin.delete_records(self._at(self.ends())))
        producer = Producer(self._client)
        for message in records:
            partition = message.partition()
            age = sum(pause for ends, pause in self._pauses if message.offset() < ends[partition])
            producer.produce(
                self.topic,
                message.value(),
                message.key(),
                headers=message.headers(),
                partition=partition,
                timestamp=message.timestamp()[1] - age,
            )
        assert producer.flush(30) == 0
        self.set_positions(self.ends())  # a group that has never committed may not exist
        _results(self._admin.delete_consumer_groups([self.group]))

    def resume(self, error):
        """Do what the first command that the error names does."""
        since = dt.datetime.fromisoformat(re.search(r"--to-datetime (\S+)", error)[1])
        if not Topics(servers.kafka_bootstrap()).committed(self.group, self.topic):
            found = self._offsets(OffsetSpec.for_timestamp(int(since.timestamp() * 1000)))
            pairs = zip(found, self.ends(), strict=True)
            self.set_positions([end if offset < 0 else offset for offset, end in pairs])

    def _at(self, offsets):
        return [TopicPartition(self.topic, number, offsets[number]) for number in _PARTITIONS]

    def _offsets(self, spec):
        found = self._admin.list_offsets(dict.fromkeys(self._partitions, spec))
        return [found[partition].result().offset for partition in self._partitions]

    def _records(self):
        starts = self._offsets(OffsetSpec.earliest())
        count = sum(self.ends()) - sum(starts)
        with contextlib.closing(Consumer(self._client | {"group.id": self.topic})) as reader:
            reader.assign(self._at(starts))
            records = reader.consume(count, timeout=30) if count else []
        assert len(records) == count
        return records


def _results(futures):
    return [future.result() for future in futures.values()]


class RocketMqShop(_OtherShop):
    """RocketMQ expires only whole files of all topics, so it forgets by losing the topic."""

    over = "rocketmq"
    supports = MappingProxyType({"forgets": ("everything", "nothing")})

    def __init__(self, engine):
        super().__init__(engine)
        admin.create_topic(self.topic, queues=2)
        self._queues = queues_of(background_client(name_servers(), None), self.topic)

    def ends(self):
        return [queue.offsets().stop for queue in self._queues]

    def positions(self):
        return [queue.position_of(self.group) or 0 for queue in self._queues]

    def set_positions(self, offsets):
        for queue, offset in zip(self._queues, offsets, strict=True):
            queue.store_position(self.group, offset)

    def drop(self, _):
        remoting.request(admin.broker_port(), _DELETE_TOPIC_IN_BROKER, {"topic": self.topic})
        admin.create_topic(self.topic, queues=2)
        return set()


class RabbitMqShop(_OtherShop):
    """RabbitMQ has no positions, and the group has one queue, which can be purged."""

    over = "rabbitmq"
    supports = MappingProxyType(
        {"forgets": ("everything", "nothing"), "repairs": ("resend",), "lagging": (None,)}
    )

    def __init__(self, engine):
        super().__init__(engine)
        address = BrokerAddress.parse(servers.rabbitmq_url())
        connection = amqp.Connection(
            host=f"{address.host}:{address.port}",
            userid=address.user,
            password=address.password,
            virtual_host=address.virtual_host,
        )
        self._channel = self._exit.enter_context(connection).channel()
        self._exit.callback(self._channel.queue_delete, self.group)
        self._exit.callback(self._channel.queue_delete, f"{self.group}-dead-letter")
        self._exit.callback(self._channel.exchange_delete, self.topic)
        self._last_labels = set()

    def send_all(self, events):
        super().send_all(events)
        self._last_labels = {label for _, label in events}

    def is_read(self):
        """The queue does not count unacknowledged messages, so also look for the last ones."""
        query = """SELECT payload FROM outbox_message
            WHERE message_id NOT IN (SELECT message_id FROM durable_delivery)"""
        ready = self._channel.queue_declare(self.group, passive=True).message_count
        return not ready and not self._last_labels & labels_in(rows(self.engine, query))

    def drop(self, _):
        self._channel.queue_purge(self.group)
        return set()
