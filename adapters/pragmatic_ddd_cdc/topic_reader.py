"""Reads the ids of the events on Kafka topics, without joining a group or committing an offset."""

import contextlib
import ctypes
import datetime as dt
import time
from collections.abc import Collection, Generator, Iterator, Mapping
from typing import Final

import attrs
from confluent_kafka import (
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Message,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    OffsetSpec,
)

from pragmatic_ddd.application.background.process import reject_gevent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_cdc.errors import CdcError
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_kafka.client import (
    LastError,
    OAuthCallback,
    admin_properties,
    oauth_properties,
    reader_properties,
)

Partition = tuple[str, int]
Offsets = dict[Partition, int]

_END_OF_PARTITION: Final = KafkaError._PARTITION_EOF  # noqa: SLF001  # a public constant
_TIMEOUT_SECONDS = 8.0
_POLL_SECONDS = 0.05
_BATCH_SIZE = 5000


class ReadDeniedError(CdcError):
    """This process may not read a topic."""


def remedy_for(denied: Collection[str]) -> str:
    """Return what would let this process read these topics."""
    if _has_gevent():
        return "run the relay role in a process without gevent"
    return f"grant the application's Kafka user Read on {', '.join(sorted(denied))}"


@attrs.frozen
class ReadBatch:
    """The ids of some records, the offsets after them, and whether the requested range is read."""

    message_ids: list[str]
    positions: Offsets
    is_last: bool


@attrs.define(eq=False)
class TopicReader:
    """Connects on first use, and again after ``close``. Not thread-safe.

    Methods raise ``ReadDeniedError`` without permission, and ``CdcError`` if Kafka fails.
    """

    config: KafkaConfig
    name: str
    oauth_callback: OAuthCallback | None
    _clients: tuple[AdminClient, Consumer] | None = attrs.field(default=None, init=False)
    _last_error: LastError = attrs.field(factory=LastError, init=False)

    def ends(self, topics: Collection[str]) -> Offsets:
        """Return the offset after the last acknowledged record of each existing partition."""
        partitions: list[Partition] = []
        with self._connected(topics) as (admin, _):
            request = TopicCollection(sorted(topics))
            described = admin.describe_topics(request, request_timeout=_TIMEOUT_SECONDS)
            for topic, future in described.items():
                try:
                    partitions += [
                        (topic, partition.id) for partition in future.result().partitions
                    ]
                except KafkaException as error:
                    if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                        raise
        return self._offsets(partitions, OffsetSpec.latest())  # type: ignore[no-untyped-call]

    def starts(self, ends: Offsets) -> Offsets:
        """Return the first offset that each partition still retains."""
        return self._offsets(ends, OffsetSpec.earliest())  # type: ignore[no-untyped-call]

    def offsets_at(self, moment: dt.datetime, ends: Offsets) -> Offsets:
        """Return each partition's first offset whose record is not older, or else its end."""
        found = self._offsets(ends, OffsetSpec.for_timestamp(int(moment.timestamp() * 1000)))
        return {
            partition: end if found[partition] < 0 else min(found[partition], end)
            for partition, end in ends.items()
        }

    def read(self, starts: Offsets, ends: Offsets, seconds: float) -> Generator[ReadBatch]:
        """Yield the committed records from ``starts`` to at least ``ends``, for a limited time."""
        unread, deadline = set(starts), time.monotonic() + seconds
        with self._connected({topic for topic, _ in starts}) as (_, consumer):
            consumer.assign(
                [TopicPartition(*partition, offset) for partition, offset in starts.items()]
            )
            try:
                while unread and time.monotonic() < deadline:
                    message_ids, positions = _unpack(consumer.consume(_BATCH_SIZE, _POLL_SECONDS))
                    unread -= {
                        partition
                        for partition, offset in positions.items()
                        if offset >= ends[partition]
                    }
                    yield ReadBatch(message_ids, positions, is_last=not unread)
            except KafkaException:
                self._clients = None  # its other errors must not reach the next read
                consumer.close()
                raise
            finally:
                if self._clients is not None:
                    consumer.unassign()

    def denied_among(self, topics: Collection[str]) -> set[str]:
        """Return the topics from whose end this process may not fetch."""
        if not topics or _has_gevent():
            return set(topics)
        try:
            ends = {
                partition: end for partition, end in self.ends(topics).items() if partition[1] == 0
            }
            for _ in self.read(ends, ends, _TIMEOUT_SECONDS):
                pass
        except ReadDeniedError:
            return {topic for topic in topics if len(topics) == 1 or self.denied_among([topic])}
        return set()

    def close(self) -> None:
        """Close the connections. Idempotent."""
        clients, self._clients = self._clients, None
        if clients is not None:
            clients[1].close()

    def abandon(self) -> None:
        """Leak the clients in a forked child: destroying them would join the parent's threads."""
        clients, self._clients = self._clients, None
        if clients is not None:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(clients))

    def _offsets(self, partitions: Collection[Partition], which: OffsetSpec) -> Offsets:
        if not partitions:
            return {}
        with self._connected({topic for topic, _ in partitions}) as (admin, _):
            futures = admin.list_offsets(
                {TopicPartition(*partition): which for partition in partitions},
                # Otherwise, another producer's open transaction would hide the records after it.
                isolation_level=IsolationLevel.READ_UNCOMMITTED,
                request_timeout=_TIMEOUT_SECONDS,
            )
            return {
                (key.topic, key.partition): future.result().offset
                for key, future in futures.items()
            }

    @contextlib.contextmanager
    def _connected(self, topics: Collection[str]) -> Iterator[tuple[AdminClient, Consumer]]:
        try:
            admin, consumer = self._clients = self._clients or self._connect()
            # These run the OAuth callback, and deliver log lines and errors.
            consumer.poll(0)
            admin.poll(0)
            try:
                yield admin, consumer
            finally:
                admin.poll(0)
        except KafkaException as error:
            names, cause = ", ".join(sorted(topics)), self._last_error.explain(error)
            if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise ReadDeniedError(f"not authorized to read all of {names}") from error
            self.close()
            servers = self.config.bootstrap_servers
            raise CdcError(f"cannot read {names} from Kafka at {servers}: {cause}") from error

    def _connect(self) -> tuple[AdminClient, Consumer]:
        self._last_error = LastError()
        common = oauth_properties(self.config, self.oauth_callback)
        common |= {"error_cb": self._last_error.note}
        reading = reader_properties(self.config, f"cdc-read-back.{self.name}")
        reading |= {"isolation.level": "read_committed", "fetch.queue.backoff.ms": 20}
        return AdminClient(admin_properties(self.config) | common), Consumer(reading | common)


def _has_gevent() -> bool:
    try:
        reject_gevent("the Kafka client")
    except ConfigurationError:
        return True
    return False


def _unpack(records: list[Message]) -> tuple[list[str], Offsets]:
    """Return the ids, and the offset from which to continue in each partition."""
    message_ids, positions = [], {}
    for record in records:
        error, offset = record.error(), record.offset() or 0
        partition = record.topic() or "", record.partition() or 0
        if error is None:
            positions[partition] = offset + 1
            if isinstance(value := _headers(record).get("ce_id"), bytes):
                message_ids.append(value.decode(errors="replace"))
        elif error.code() == _END_OF_PARTITION:
            positions[partition] = offset  # past the markers of transactions
        elif error.code() != KafkaError.GROUP_AUTHORIZATION_FAILED:  # the group is not used
            raise KafkaException(error)
    return message_ids, positions


def _headers(record: Message) -> Mapping[str, object]:
    try:
        return dict(record.headers() or ())
    except UnicodeDecodeError, SystemError:  # another producer's header name is not UTF-8
        return {}
