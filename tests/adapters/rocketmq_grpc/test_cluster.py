"""A proxy in front of two brokers."""

import datetime as dt
import itertools

import pytest

from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd.ports.events import Receipt
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from tests.services.rocketmq_cluster import QUEUES_PER_BROKER, disposable_cluster
from tests.support.shops.rocketmq_grpc import OrderPaid, a_stored_event, an_event_manager
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq-grpc")

_DEADLINE = dt.timedelta(seconds=120)


def _confirms(manager, message):
    return holds(lambda: isinstance(manager.publish_many([message])[0], Receipt), _DEADLINE)


def _fails_with(manager, message, text):
    def has_text():
        (error,) = manager.publish_many([message])
        assert isinstance(error, PartitionUnavailableError)
        return text in str(error)

    return holds(has_text, _DEADLINE)


@pytest.mark.slow
@pytest.mark.timeout(600)  # starts several JVMs
def test_a_dead_broker_affects_only_its_own_aggregates(tmp_path, caplog):
    to_a, to_b, handled = [], [], set()
    for aggregate in (f"order-{number}" for number in range(20)):
        queue = jump_consistent_hash(java_hash_code(aggregate), 2 * QUEUES_PER_BROKER)
        (to_a if queue < QUEUES_PER_BROKER else to_b).append(a_stored_event(aggregate_id=aggregate))

    with disposable_cluster(tmp_path) as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")
        cluster.create_group("shop")
        cluster.create_topic("on-a", "broker-a")
        for topic in ("pinned", "uncached"):
            cluster.create_topic(topic, "broker-a", "broker-b", pinned=True)
        settings = {"endpoints": cluster.add_proxy(), "send_timeout": dt.timedelta(seconds=20)}
        (unknown_pin,) = an_event_manager("pinned", **settings).diagnose(["pinned"])
        assert "set rocketmq-grpc.name-server" in unknown_pin.fix
        name_server = cluster.name_server.address
        informed = an_event_manager("pinned", name_server=name_server, **settings)
        assert informed.diagnose(["pinned"]) == []
        manager = an_event_manager("pinned", consumer_group="shop", **settings)
        manager.register_subscriber("note", OrderPaid, lambda event: handled.add(event.event_id))
        with manager:
            assert _confirms(manager, to_a[0])
            cluster.brokers["broker-a"].kill()
            assert holds(lambda: cluster.live_brokers("pinned") == 1, _DEADLINE)
            for waiting, flowing in zip(itertools.cycle(to_a), to_b):
                assert _fails_with(manager, waiting, "broker-a")
                assert _confirms(manager, flowing)
            assert holds(lambda: handled >= {message.message_id for message in to_b}, _DEADLINE)
            assert holds(lambda: "topic pinned from broker broker-a" in caplog.text, _DEADLINE)
        for topic, text in (("on-a", "TOPIC_NOT_FOUND"), ("uncached", "pinned to is down")):
            with an_event_manager(topic, **settings) as manager:
                assert _fails_with(manager, to_a[0], text)

    (warning,) = (message for message in caplog.messages if "spans several brokers" in message)
    assert warning.endswith("-m put -t pinned -v 'broker-a:4;broker-b:4'")
