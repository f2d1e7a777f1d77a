"""The built-in sender with a real broker."""

import datetime as dt
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.errors import EventRejectedError
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_rocketmq import RocketMqEventManager
from pragmatic_ddd_rocketmq.batches import MAX_BATCH_BYTES
from pragmatic_ddd_rocketmq.messages import MAX_BODY_BYTES
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from tests.services.rocketmq_messages import stored_messages
from tests.support.shops.events import ShopSerializer
from tests.support.shops.rocketmq import (
    a_config,
    a_message,
    a_stored_event,
    an_event_manager,
    unique,
)
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq")

_BUILTIN = {"send_msg_timeout": dt.timedelta(seconds=30)}
_RECEIPT = re.compile(r"([0-9A-F]{32}) at offset (\d+) on (\S+)")
# These concern the request, and RocketMQ 5.5 does not copy them to the messages of a batch.
_REQUEST_PROPERTIES = ("CLUSTER", "MSG_REGION", "TRACE_ON", "WAIT")
_DEADLINE = dt.timedelta(seconds=60)


@pytest.fixture
def builtin(topic):
    with an_event_manager(topic, **_BUILTIN) as manager:
        yield manager


def _run(aggregate, count, **changes):
    return [
        a_stored_event(aggregate_id=aggregate, aggregate_version=number + 1, **changes)
        for number in range(count)
    ]


def _ids(topic, aggregate):
    stored = [message.properties for message in stored_messages(topic)]
    return [properties["ce_id"] for properties in stored if properties["ce_subject"] == aggregate]


def test_both_senders_store_the_same_message_in_the_same_queue(native, builtin, topic):
    aggregates = [*(f"order-{number}" for number in range(12)), "订单 😀", 'a"\\b']
    messages = [
        a_stored_event(aggregate_id=aggregate_id, headers={"correlation-id": "ü"})
        for aggregate_id in aggregates
    ]
    receipts = [
        manager.publish_stored(message) for manager in (native, builtin) for message in messages
    ]
    for run in builtin.publish_runs([[message, message] for message in messages]):
        receipts += run

    stored = {message.properties["UNIQ_KEY"]: message for message in stored_messages(topic)}
    copies = {}
    for receipt in receipts:
        message_id, offset, on = _RECEIPT.fullmatch(receipt.text).groups()
        copy = stored.pop(message_id)
        assert (copy.offset, topic) == (int(offset), on)
        properties = {**copy.properties, **dict.fromkeys(("UNIQ_KEY", *_REQUEST_PROPERTIES), "")}
        copies.setdefault(properties["ce_id"], []).append((copy.queue, copy.body, properties))
    assert not stored
    for message in messages:
        of_native, *others = copies[message.message_id]
        assert others == [of_native] * 3


def test_concurrent_runs_keep_their_order(builtin, topic):
    def publish(thread):
        runs = [_run(f"{thread}-{number}", 15) for number in range(10)]
        for start in (0, 5, 10):
            results = builtin.publish_runs([run[start : start + 5] for run in runs])
            assert [list(map(type, run_results)) for run_results in results] == [[Receipt] * 5] * 10
        return runs

    with ThreadPoolExecutor(4) as threads:
        runs = [run for own in threads.map(publish, range(4)) for run in own]

    stored = {}
    for message in stored_messages(topic):
        stored.setdefault(message.properties["ce_subject"], []).append(message.properties["ce_id"])
    assert stored == {run[0].aggregate_id: [message.message_id for message in run] for run in runs}


def test_a_run_ends_before_an_invalid_message_which_fails_when_it_is_first(builtin, topic):
    run = [*_run("a", 2), *_run("a", 1, message_id="invalid\x01"), *_run("a", 1)]

    assert list(map(type, builtin.publish_runs([run])[0])) == [Receipt, Receipt]
    (error,), (other,) = builtin.publish_runs([run[2:], _run("b", 1)])

    assert (type(error), error.event_id) == (EventRejectedError, run[2].message_id)
    assert isinstance(other, Receipt)
    assert _ids(topic, "a") == [message.message_id for message in run[:2]]


def test_a_run_ends_at_another_topic(topic):
    settings = {"event.topic.default": topic, "event.topic.shop.order.placed": unique("other")}
    topics = ConfigurableTopicResolver(MappingConfigurationSource(settings))
    types = ["shop.order.paid", "shop.order.settled", "shop.order.placed", "shop.order.paid"]

    with RocketMqEventManager(a_config(**_BUILTIN), ShopSerializer(), topics) as manager:
        (results,) = manager.publish_runs(
            [[a_stored_event(event_type=event_type) for event_type in types]]
        )

    assert len(results) == len(stored_messages(topic)) == 2


def test_large_messages_are_split_across_batches(builtin):
    third = b"x" * (MAX_BATCH_BYTES // 3)
    runs = [_run("same", 4, payload=third, aggregate_type=str(number)) for number in range(2)]

    results = builtin.publish_runs([*runs, _run("same", 2, payload=b"x" * MAX_BODY_BYTES)])

    assert [list(map(type, run_results)) for run_results in results] == [
        [Receipt] * 2,
        [Receipt] * 2,
        [Receipt],
    ]


def test_the_first_send_creates_a_missing_topic_with_four_queues():
    topic = unique("created")
    with an_event_manager(topic, **_BUILTIN) as manager:
        manager.publish_runs([_run(str(number), 2) for number in range(20)])

    stored = stored_messages(topic)
    assert len(stored) == 40
    for message in stored:
        assert message.queue == jump_consistent_hash(
            java_hash_code(message.properties["ce_subject"]), 4
        )


def test_a_delayed_message_passes_through_the_brokers_schedule(builtin, topic):
    builtin._producer.send(a_message(topic=topic, delay_level=1))

    assert holds(lambda: stored_messages(topic), _DEADLINE)
    assert stored_messages(topic)[0].properties["REAL_TOPIC"] == topic
