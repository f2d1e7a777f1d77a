"""The lag of a consumer group."""

import datetime as dt
import time
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AclOperation,
    ResourceType,
)

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports.consumer import ConsumerLag
from tests.adapters.kafka.stage import Stage
from tests.adapters.kafka.test_permissions import allow, allow_topic
from tests.support import servers
from tests.support.shops.kafka import an_event_manager, as_user, eventually, unique

pytestmark = pytest.mark.service("kafka")

HOUR = 3600
TIMEOUT = dt.timedelta(seconds=30)


def lag(stage: Stage, **settings: Any) -> ConsumerLag:  # noqa: ANN401
    settings = {"consumer_group": stage.group, "send_timeout": TIMEOUT, **settings}
    (found,) = an_event_manager(stage.topic, **settings).consumer_lag([stage.topic])
    return found


def produce(stage: Stage, partition: int, *, hours_ago: list[int]) -> None:
    producer = Producer({"bootstrap.servers": stage.topics.servers})
    for hours in hours_ago:
        timestamp = int((time.time() - hours * HOUR) * 1000)
        producer.produce(stage.topic, b"{}", partition=partition, timestamp=timestamp)
    assert producer.flush(30) == 0


def commit(stage: Stage, offsets: dict[int, int]) -> None:
    client = Consumer({"bootstrap.servers": stage.topics.servers, "group.id": stage.group})
    partitions = [TopicPartition(stage.topic, *position) for position in offsets.items()]
    client.commit(offsets=partitions, asynchronous=False)
    client.close()


def test_lag_is_the_count_and_age_of_uncommitted_records(stage: Stage) -> None:
    produce(stage, 0, hours_ago=[9, 3, 1])
    produce(stage, 1, hours_ago=[2])
    produce(stage, 2, hours_ago=[8])
    commit(stage, {0: 1, 2: 1})

    found = lag(stage)

    assert (found.topic, found.messages) == (stage.topic, 3)
    assert found.oldest_seconds == pytest.approx(3 * HOUR, abs=120)
    assert lag(stage, auto_offset_reset="latest").messages == 2
    assert stage.topics.committed(stage.group, stage.topic) == {0: 1, 2: 1}

    commit(stage, {0: 3, 1: 1})
    assert lag(stage) == ConsumerLag(topic=stage.topic, messages=0)


def test_transaction_marker_is_not_lag(stage: Stage) -> None:
    settings = {"bootstrap.servers": stage.topics.servers, "transactional.id": unique("writer")}
    producer = Producer(settings)
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(stage.topic, b"{}", partition=0)
    producer.commit_transaction(60)
    eventually(lambda: lag(stage).messages == 2)  # the record and its marker

    commit(stage, {0: 1})

    assert lag(stage).messages == 0


def test_there_is_no_lag_without_a_group_or_a_topic(stage: Stage) -> None:
    assert stage.events.consumer_lag([stage.topic]) == []
    stage.topic = unique("missing")
    assert lag(stage).messages == 0


def test_describe_permissions_give_the_count_without_the_age(stage: Stage) -> None:
    user = as_user("restricted", "restricted", at=servers.kafka_sasl_bootstrap())
    produce(stage, 0, hours_ago=[1])

    def outcome() -> ConsumerLag | str:
        try:
            return lag(stage, send_timeout=dt.timedelta(seconds=2), **user)
        except InfrastructureError as error:
            return str(error)

    allow_topic(stage, stage.topic, AclOperation.DESCRIBE)
    eventually(lambda: "Group authorization failed" in str(outcome()), outcome)
    allow(stage, ResourceType.GROUP, stage.group, AclOperation.DESCRIBE)
    eventually(lambda: outcome() == ConsumerLag(topic=stage.topic, messages=1), outcome)


def test_failed_login_is_an_error_without_the_password(stage: Stage) -> None:
    user = as_user("restricted", "wrong-secret", at=servers.kafka_sasl_bootstrap())

    with pytest.raises(InfrastructureError, match="cannot read") as raised:
        lag(stage, send_timeout=dt.timedelta(milliseconds=500), **user)

    assert "wrong-secret" not in str(raised.value)
