"""One group member without the engine's threads: each test is its reader and its handler."""

import contextlib
import datetime as dt
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from confluent_kafka import Producer

from pragmatic_ddd.application.consumer.lanes import Lanes
from pragmatic_ddd_kafka.client import consumer_properties
from pragmatic_ddd_kafka.consumer import KafkaSource, Raw
from pragmatic_ddd_kafka.dead_letter_writer import DeadLetterWriter
from tests.adapters.kafka.stage import Stage
from tests.support.shops.kafka import PATIENCE_SECONDS, a_config, a_producer

pytestmark = pytest.mark.service("kafka")

SESSION = dt.timedelta(seconds=2)


@contextlib.contextmanager
def a_source(stage: Stage, **settings: Any) -> Iterator[tuple[KafkaSource, Lanes[Raw]]]:  # noqa: ANN401
    config, lanes = a_config(**settings), Lanes[Raw]()
    source = KafkaSource(
        name="consumer",
        config=config,
        properties=consumer_properties(config, stage.group, member=1),
        topics=[stage.topic],
        dead_letters=DeadLetterWriter(producer=a_producer(), group=stage.group),
        delayed_copies=None,
    )
    source.open(lanes)
    with contextlib.closing(source):
        yield source, lanes


def produce(stage: Stage, count: int, *, size: int = 1, partition: int = 0) -> None:
    producer = Producer({"bootstrap.servers": stage.topics.servers})
    for _ in range(count):
        producer.produce(stage.topic, bytes(size), partition=partition)
    assert producer.flush(PATIENCE_SECONDS) == 0


def receive_until(source: KafkaSource, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        source.receive()


@pytest.mark.parametrize(("count", "size", "limit"), [(3000, 1, 1300), (12, 900_000, 6)])
def test_blocked_partition_has_a_bounded_buffer_and_resumes_without_a_gap(
    stage: Stage, count: int, size: int, limit: int
) -> None:
    blocked, other = (stage.topic, 0), (stage.topic, 1)
    produce(stage, count, size=size)
    with a_source(stage) as (source, lanes):
        receive_until(source, lambda: lanes.runnable)
        lanes.postpone(lanes.take(), time.monotonic() + 3600)
        receive_until(source, lambda: source._partitions[blocked].is_paused)
        produce(stage, 1, partition=1)
        receive_until(source, lambda: lanes.size(other))

        assert lanes.size(blocked) <= limit

        offsets: list[int] = []
        while len(offsets) < count:
            receive_until(source, lambda: lanes.size(blocked))
            messages = lanes.revoke([blocked])  # takes them despite the backoff
            source.acknowledge(messages)
            offsets += [message.raw[1].offset for message in messages]
            lanes.revoke([other])

    assert offsets == list(range(count))
    assert stage.topics.committed(stage.group, stage.topic) == {0: count}


def test_stalled_member_holds_nothing_and_ignores_a_late_acknowledgement(stage: Stage) -> None:
    lane = stage.topic, 0
    produce(stage, 3)
    with a_source(stage, session_timeout=SESSION, max_poll_interval=SESSION) as (source, lanes):
        receive_until(source, lambda: lanes.size(lane) == 3)
        (stale,) = lanes.take()
        receive_until(source, lambda: source.holds(stale))

        time.sleep(SESSION.total_seconds() * 1.75)  # the client leaves the group
        assert not source.holds(stale)
        source.receive()
        assert not source.holds(stale)

        receive_until(source, lambda: lanes.is_revoked(stale) and lanes.size(lane) == 4)
        source.acknowledge([stale])
        lanes.finish([stale])
        (redelivered,) = lanes.take()
        receive_until(source, lambda: source.holds(redelivered))
        assert redelivered.key == stale.key
        assert not source.holds(stale)

    assert stage.committed() == 0
