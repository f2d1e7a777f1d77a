"""A new consumer group has a start position in every queue when its consumer has started."""

import pytest

from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.connection import request
from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode
from tests.services.admin import create_topic
from tests.services.rocketmq import broker_port
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import a_config, an_event_manager, unique, warm_up

pytestmark = pytest.mark.service("rocketmq")


def stored_offset(group, topic, queue):
    fields = {"consumerGroup": group, "topic": topic, "queueId": str(queue)}
    return request(
        ("127.0.0.1", broker_port().number),
        RequestCode.QUERY_CONSUMER_OFFSET,
        fields | {"setZeroIfNotFound": "false"},
        timeout_seconds=30,
    ).fields.get("offset")


def test_start_stores_an_offset_for_every_queue_of_a_new_group():
    topic, group = unique("events"), unique("warehouse")
    create_topic(topic, 3)
    events = an_event_manager(topic, consumer_group=group)
    events.register_subscriber("show", OrderPaid, print)

    with events:
        assert [stored_offset(group, topic, queue) for queue in range(3)] == ["0", "0", "0"]


def test_a_later_start_does_not_skip_unconsumed_events(caplog):
    topic, group = unique("events"), unique("warehouse")
    create_topic(topic, 1)
    store_initial_offsets(remoting_client(a_config()), group, [topic], risk="")
    with an_event_manager(topic) as events:
        warm_up(events)
        events.publish(OrderPaid(aggregate_id="order-1"))

    store_initial_offsets(remoting_client(a_config()), group, [topic], risk="")

    assert stored_offset(group, topic, 0) == "0"
    assert "cannot check the offsets" not in caplog.text
