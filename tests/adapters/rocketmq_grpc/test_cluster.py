"""A proxy in front of two brokers."""

import datetime as dt

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd.ports.events import Receipt
from tests.adapters.rocketmq_grpc.shop import OrderPlaced, a_stored_event, an_event_manager
from tests.services.process import holds
from tests.services.rocketmq_cluster import disposable_cluster

pytestmark = pytest.mark.service("rocketmq-grpc")

_DEADLINE = dt.timedelta(seconds=120)


def _confirms(manager, message):
    return holds(lambda: isinstance(manager.publish_many([message])[0], Receipt), _DEADLINE)


def test_a_spread_topic_is_reported_and_a_dead_broker_affects_only_its_own_topics(tmp_path, caplog):
    topics = {"event.topic.default": "on-a", f"event.topic.{OrderPlaced.event_type}": "on-b"}
    to_a, to_b = a_stored_event(), a_stored_event(event_type=OrderPlaced.event_type)

    def topic_has_disappeared():
        (error,) = manager.publish_many([to_a])
        assert isinstance(error, PartitionUnavailableError)
        assert _confirms(manager, to_b)
        return "TOPIC_NOT_FOUND" in str(error) or "UNSPECIFIED" in str(error)

    with disposable_cluster(tmp_path) as cluster:
        for name in "ab":
            cluster.add_broker(f"broker-{name}")
            cluster.create_topic(f"on-{name}", f"broker-{name}")
        cluster.create_topic("spread", "broker-a", "broker-b", pinned=True)
        endpoint = cluster.add_proxy()
        with an_event_manager("spread", endpoints=endpoint) as manager:
            assert _confirms(manager, to_a)
            assert _confirms(manager, to_b)
        manager = an_event_manager(
            "on-a", endpoints=endpoint, send_timeout=dt.timedelta(seconds=20)
        )
        manager.topics = ConfigurableTopicResolver(MappingConfigurationSource(topics))
        with manager:
            assert _confirms(manager, to_a)
            assert _confirms(manager, to_b)
            cluster.brokers["broker-a"].kill()
            assert holds(topic_has_disappeared, _DEADLINE)

    (warning,) = (each for each in caplog.messages if "spans several brokers" in each)
    assert "(broker-a, broker-b)" in warning
    assert warning.endswith("-t spread -p 4")
