"""Reads a Kafka topic with the bare client."""

import contextlib
import json
import time
from collections.abc import Callable

from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from tests.acceptance.cdc.processes import RunError
from tests.acceptance.cdc.shop import Notify
from tests.acceptance.cdc.verdict import Step
from tests.support import servers

PARTITIONS = 4

_TIMEOUT_SECONDS = 120


class Topic:
    """A reader that does not join ``group``, but can look up and move that group's offsets."""

    def __init__(self, name: str, group: str) -> None:
        self._partitions = [TopicPartition(name, number, 0) for number in range(PARTITIONS)]
        self._steps: list[Step] = []
        self.leaked_jobs = 0
        self._read = [0] * PARTITIONS
        self._consumer = Consumer(
            {
                "bootstrap.servers": servers.kafka_bootstrap(),
                "group.id": group,
                "enable.auto.commit": False,
                "fetch.wait.max.ms": 100,  # offset requests wait behind a fetch
            }
        )

    def close(self) -> None:
        self._consumer.close()

    def size(self) -> int:
        """Return the number of records. Without transactions, offsets have no gaps."""
        return sum(self._ends())

    def steps(self) -> list[Step]:
        """Return at least every record that was acknowledged before this call, in order."""
        if not self._consumer.assignment():
            self._consumer.assign(self._partitions)
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        ends = self._ends()
        while any(read < end for read, end in zip(self._read, ends, strict=True)):
            if time.monotonic() > deadline:
                raise RunError(f"could not read the topic to its end in {_TIMEOUT_SECONDS} s")
            for record in self._consumer.consume(10_000, timeout=0.05):
                if record.error():
                    continue  # the client recovers by itself, or the deadline passes
                event = json.loads(record.value())
                if dict(record.headers())["ce_type"].decode() == Notify.event_type:
                    self.leaked_jobs += 1
                else:
                    self._steps.append((event["aggregate_id"], event["step"]))
                self._read[record.partition()] = record.offset() + 1
        return self._steps

    def is_consumed(self) -> bool:
        """Return whether the group has committed every record, including duplicates."""
        committed = _retry(lambda: self._consumer.committed(self._partitions, timeout=10))
        return sum(max(0, partition.offset) for partition in committed) >= self.size()

    def skip_all(self) -> None:
        """Move the group, which must have no members, to the end of the topic."""
        ends = zip(self._partitions, self._ends(), strict=True)
        offsets = [
            TopicPartition(partition.topic, partition.partition, end) for partition, end in ends
        ]
        self._consumer.commit(offsets=offsets, asynchronous=False)

    def _ends(self) -> list[int]:
        offsets = self._consumer.get_watermark_offsets
        return _retry(lambda: [offsets(partition, timeout=10)[1] for partition in self._partitions])


def _retry(request: Callable[[], list]) -> list:
    """Repeat a request while a partition has no leader or the group has no coordinator."""
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(KafkaException):
            return request()
        time.sleep(0.2)
    return request()


def delete_topics(run: str) -> None:
    """Delete the topics whose name contains ``run``, including those of Connect and Debezium."""
    admin = AdminClient({"bootstrap.servers": servers.kafka_bootstrap()})
    with contextlib.suppress(KafkaException):  # must not hide the run's own error
        names = [name for name in admin.list_topics(timeout=10).topics if run in name]
        for deleted in admin.delete_topics(names).values() if names else ():
            deleted.result()
