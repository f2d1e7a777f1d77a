"""``consumer_lag``, which reads offsets and needs no native library."""

import socket
import time

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.services.admin import create_consumer_group
from tests.support.shops.rocketmq import a_config, an_event_manager, unique

pytestmark = pytest.mark.service("rocketmq")


def _commit(queue, group, offset):
    fields = {"consumerGroup": group, "topic": queue.topic, "queueId": str(queue.number)}
    fields["commitOffset"] = str(offset)
    queue.client.call(queue.broker, RequestCode.UPDATE_CONSUMER_OFFSET, fields)


def test_lag_is_the_sum_over_the_queues_and_the_age_of_the_oldest_event(topic):
    group = unique("billing")
    create_consumer_group(group)
    manager = an_event_manager(topic, consumer_group=group)
    first, second = queues_of(remoting_client(a_config()), topic)[:2]
    first.append(b"{}", {})
    before = time.time()
    first.append(b"{}", {})
    after = time.time()
    second.append(b"{}", {})
    assert manager.consumer_lag([topic, unique("missing")]) == []  # the group reads neither
    _commit(first, group, 1)
    _commit(second, group, 0)

    at_least = time.time() - after
    (lag,) = manager.consumer_lag([topic])

    assert (lag.topic, lag.messages) == (topic, 2)
    assert at_least <= lag.oldest_seconds <= time.time() - before + 0.001
    _commit(first, group, 2)
    _commit(second, group, 1)
    assert manager.consumer_lag([topic]) == [ConsumerLag(topic=topic, messages=0)]


def test_lag_needs_a_group_and_a_name_server():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = {"name_server": f"127.0.0.1:{closed.getsockname()[1]}"}
        account = {"access_key": "shop", "secret_key": "hunter2"}

        assert an_event_manager("events", **settings).consumer_lag(["events"]) == []
        manager = an_event_manager("events", consumer_group="billing", **settings, **account)
        with pytest.raises(InfrastructureError, match="no route for topic events") as caught:
            manager.consumer_lag(["events"])

    assert "hunter2" not in str(caught.value)
