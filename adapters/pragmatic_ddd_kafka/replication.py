"""Recognizes topics with one replica on a cluster that could hold more.

Kafka's default replication factor is 1, whatever the number of brokers.
"""

import time
from contextlib import suppress

from confluent_kafka import KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    ConfigResource,
    TopicMetadata,
)

_TIMEOUT_SECONDS = 10.0
_POLL_SECONDS = 0.05


def replicas_of(topic: TopicMetadata) -> int:
    """Return the smallest replica count of a topic's partitions, or 0 if it has none yet."""
    return min((len(partition.replicas) for partition in topic.partitions.values()), default=0)


def single_replica_problem(replicas: int | None, brokers: int) -> str | None:
    """Describe the risk of one replica, unless the cluster has only one live broker."""
    if replicas != 1 or brokers <= 1:
        return None
    return (
        f"only one replica, although the cluster has {brokers} brokers, so losing one broker "
        f"loses confirmed events"
    )


def replicas_of_new_topic(client: AdminClient, name: str) -> int | None:
    """Wait until a new topic is listed, and return its replica count; ``None`` on a timeout."""
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    with suppress(KafkaException):
        while time.monotonic() < deadline:
            topic = client.list_topics(timeout=_TIMEOUT_SECONDS).topics.get(name)
            if topic is not None and topic.partitions:
                return replicas_of(topic)
            time.sleep(_POLL_SECONDS)
    return None


def default_replicas(client: AdminClient, broker_id: int) -> int | None:
    """Return a broker's ``default.replication.factor``, or ``None`` if it cannot be read."""
    resource = ConfigResource("broker", str(broker_id))
    with suppress(KafkaException, KeyError, TypeError, ValueError):
        settings = client.describe_configs([resource], request_timeout=_TIMEOUT_SECONDS)[resource]
        return int(settings.result()["default.replication.factor"].value)
    return None
