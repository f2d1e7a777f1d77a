"""The contract fails an adapter with an ordinary mistake, and names the fix."""

import contextlib
import itertools
import uuid

import attrs
import pytest
from nats.js.api import ConsumerConfig

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd.testing.broker.binding import expect_numbers
from pragmatic_ddd_pytest import broker_adapter

pytestmark = pytest.mark.service("nats")


def changing(change):
    class Changing(NatsEventManager):
        async def receive(self, *position):
            return [change(message) for message in await super().receive(*position)]

    return Changing


class SkipsEmptyBodies(NatsEventManager):
    async def receive(self, *position):
        messages = await super().receive(*position)
        if messages and not messages[0].body:
            await self.acknowledge(messages.pop())
        return messages


class IgnoresThePartition(NatsEventManager):
    sends = itertools.count()

    async def send(self, topic, partition, message):
        if message.body != b"end":  # the contract would wait for it until its deadline
            partition = next(self.sends) % self.config.partitions
        return await super().send(topic, partition, message)


class SharesAPartition(NatsEventManager):
    async def subscribe(self, topic, partition, group):
        self.subscriptions[topic, partition] = await self.jetstream.pull_subscribe(
            f"{topic}.{partition}", f"{group}-{partition}", topic, ConsumerConfig(ack_wait=30)
        )


_BODY = "test_message_body_is_unchanged_even_if_empty_or_blank"
_REDELIVERY = "test_unacknowledged_message_blocks_its_partition_and_is_redelivered"


@pytest.mark.parametrize(
    ("adapter_class", "test", "advice"),
    [
        (SkipsEmptyBodies, _BODY, "deliver an empty one"),
        (
            changing(lambda message: attrs.evolve(message, body=message.body.strip())),
            _BODY,
            "Do not strip",
        ),
        (
            changing(lambda message: attrs.evolve(message, id="1")),
            "test_message_ids_are_unique_within_the_topic",
            "its own id",
        ),
        pytest.param(
            changing(lambda message: attrs.evolve(message, id=uuid.uuid4().hex)),
            _REDELIVERY,
            "for each redelivery",
            marks=pytest.mark.slow,
        ),
        (IgnoresThePartition, "test_message_stays_in_its_partition", "Use the argument partition"),
        (SharesAPartition, _REDELIVERY, "give no other a later one"),
    ],
    ids=["empty", "stripped", "constant-id", "random-id", "any-partition", "shared-partition"],
)
def test_the_contract_names_the_fix(server, adapter_class, test, advice):
    contract = broker_adapter.BrokerAdapterContract()
    adapter = broker_adapter.AdapterUnderTest(
        create=lambda serializer: adapter_class(serializer, server.url),
        outage=contextlib.nullcontext,
    )
    broker = broker_adapter._Broker(adapter, contract.attempts)
    broker.create_topics()

    with pytest.raises(AssertionError, match=advice):
        getattr(contract, test)(broker)


def test_the_inherited_tests_explain_a_wrong_order():
    with pytest.raises(AssertionError, match=r"got \[1, 0\]. Send all events of an aggregate"):
        expect_numbers([1, 0], [0, 1])
