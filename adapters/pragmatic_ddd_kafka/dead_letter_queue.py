"""Reads, redrives and discards the records of the topic ``<group>-dead-letter``.

Kafka cannot delete a record. A letter is removed by appending a *marker* to its partition, whose
header ``dead_letter_resolved`` lists ids. Each partition is therefore read twice: first for the
markers, then for the letters that they do not name.
"""

import contextlib
import datetime as dt
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from functools import partial
from typing import Final

import attrs

from pragmatic_ddd.application.events.dead_letters import (
    StoredLetter,
    dead_letter_of,
    discard_in_batches,
    is_foreign,
    redrive_attributes,
    redrive_in_batches,
    required_group,
)
from pragmatic_ddd.application.events.formats import hidden_from_java
from pragmatic_ddd.application.events.wire_format import DATACONTENTTYPE, DEAD_LETTER_AT
from pragmatic_ddd.application.inputs.arguments import is_callable, of_type
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import ConsumerDeadLetter
from pragmatic_ddd_kafka.client import OAuthCallback, oauth_properties, producer_properties
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.dead_letter_writer import ORIGINAL_TOPIC
from pragmatic_ddd_kafka.messages import (
    CONTENT_TYPE,
    PREFIX,
    OutgoingRecord,
    ReceivedRecord,
    RecordLocation,
    header_of,
    is_foreign_header,
)
from pragmatic_ddd_kafka.producer import KafkaProducer
from pragmatic_ddd_kafka.topic_reader import TopicReader, open_reader
from pragmatic_ddd_kafka.topology import checked_topic, dead_letter_topic, delay_topic

RESOLVED: Final = "dead_letter_resolved"


_Stored = StoredLetter[ReceivedRecord]


@attrs.frozen
class KafkaDeadLetterQueue:
    """The dead letters of a consumer group; see ``IDeadLetterQueue``.

    An id is ``<partition>-<offset>``. Reading joins no group and commits no offset.

    Attributes:
        config: The settings of the group's consumers.
        oauth_callback: As for ``KafkaEventManager``.
        java_topics: The topics in Java's format, whose redriven messages Java must skip. On other
            topics the body stays unchanged, because a decoder of an earlier release may read it.
    """

    config: KafkaConfig = attrs.field(validator=of_type(KafkaConfig))
    oauth_callback: OAuthCallback | None = attrs.field(
        default=None, validator=attrs.validators.optional(is_callable()), kw_only=True, repr=False
    )
    java_topics: frozenset[str] = attrs.field(default=frozenset(), kw_only=True)

    def __attrs_post_init__(self) -> None:
        required_group(self.config.consumer_group, "kafka")

    @property
    def group(self) -> str:
        return required_group(self.config.consumer_group, "kafka")

    def exists(self) -> bool:
        with self._reader() as reader:
            return bool(reader.partitions())

    def read(self) -> Generator[ConsumerDeadLetter]:
        with contextlib.closing(self._letters()) as letters:
            yield from (letter for letter, _ in letters)

    def redrive(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._producer() as producer, contextlib.closing(self._letters()) as letters:
            send, remove = partial(self._send_copies, producer), partial(self._mark, producer)
            return redrive_in_batches(letters, ids, on_progress, send=send, remove=remove)

    def discard(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._producer() as producer, contextlib.closing(self._letters()) as letters:
            remove = partial(self._mark, producer)
            return discard_in_batches(letters, ids, on_progress, remove=remove)

    @property
    def _topic(self) -> str:
        return dead_letter_topic(self.group)

    def _reader(self) -> contextlib.AbstractContextManager[TopicReader]:
        return open_reader(self.config, self.group, self._topic, self.oauth_callback)

    def _letters(self) -> Generator[_Stored]:
        with self._reader() as reader:
            for partition, offsets in reader.offsets().items():
                records = reader.records(partition, offsets)
                resolved = {letter_id for record in records for letter_id in _resolved_by(record)}
                for record in reader.records(partition, offsets):
                    if not _resolved_by(record) and _id(record) not in resolved:
                        own = [header for header in record.headers if is_foreign_header(header[0])]
                        yield self._letter(record), attrs.evolve(record, value=None, headers=own)

    def _letter(self, record: ReceivedRecord) -> ConsumerDeadLetter:
        values = {name: value for name, value in record.headers if value is not None}
        texts = {name: value.decode(errors="replace") for name, value in values.items()}
        attributes = {
            name.removeprefix(PREFIX): text
            for name, text in texts.items()
            if name.startswith(PREFIX) and name != PREFIX + DATACONTENTTYPE
        }
        if CONTENT_TYPE in texts:
            attributes[DATACONTENTTYPE] = texts[CONTENT_TYPE]
        topic, problem = texts.get(ORIGINAL_TOPIC, ""), record.flaw
        for header in map(header_of, attributes):
            if texts[header].encode() != values[header]:
                problem = f"its header {header} is not valid UTF-8"
        if topic == delay_topic(self.group) and not self.config.delay:
            problem = f"the group does not read {topic} unless kafka.delay is set"
        try:
            checked_topic(topic or self._topic)
        except ValueError as error:
            problem = str(error)
        return dead_letter_of(
            _id(record),
            attributes,
            record.value or b"",
            topic=topic,
            details={name: text for name, text in texts.items() if name.startswith("dead_letter_")},
            problem=problem,
            headers={name: text for name, text in texts.items() if is_foreign_header(name)},
        )

    @contextlib.contextmanager
    def _producer(self) -> Iterator[KafkaProducer]:
        properties = producer_properties(self.config) | {"allow.auto.create.topics": False}
        properties |= oauth_properties(self.config, self.oauth_callback)
        producer = KafkaProducer(properties=properties, send_timeout=self.config.send_timeout)
        producer.start()
        try:
            yield producer
        finally:
            producer.close(within=dt.timedelta())

    def _send_copies(
        self, producer: KafkaProducer, batch: Sequence[_Stored]
    ) -> list[Exception | None]:
        results = producer.send_many([self._copy(*stored) for stored in batch])
        return [
            None
            if isinstance(result, RecordLocation)
            else self._error(f"cannot redrive {letter.id} to {letter.topic}", result)
            for (letter, _), result in zip(batch, results, strict=True)
        ]

    def _copy(self, letter: ConsumerDeadLetter, record: ReceivedRecord) -> OutgoingRecord:
        attributes, failed_at = redrive_attributes(letter, self.group)
        headers = [(header_of(name), value.encode()) for name, value in attributes.items()]
        body = letter.payload
        if is_foreign(letter):
            headers += [(name, value or b"") for name, value in record.headers]
            if letter.topic in self.java_topics:
                body = hidden_from_java(body)
        return OutgoingRecord(
            topic=letter.topic,
            key=record.key or letter.aggregate_id.encode(errors="replace"),
            value=body,
            headers=[*headers, (DEAD_LETTER_AT, failed_at.encode())],
        )

    def _mark(self, producer: KafkaProducer, batch: Sequence[_Stored]) -> None:
        ids: dict[int, list[bytes]] = {}
        for letter, record in batch:
            ids.setdefault(record.partition, []).append(letter.id.encode())
        markers = [
            OutgoingRecord(
                topic=self._topic,
                partition=partition,
                key=resolved[0],  # a compacted topic requires a key, and keeps each distinct one
                value=b"",
                headers=[(RESOLVED, b",".join(resolved))],
            )
            for partition, resolved in ids.items()
        ]
        for result in producer.send_many(markers):
            if not isinstance(result, RecordLocation):
                raise self._error(f"cannot write a marker to {self._topic}", result) from result

    def _error(self, what: str, cause: object) -> InfrastructureError:
        return InfrastructureError(f"Kafka at {self.config.bootstrap_servers}: {what}: {cause}")


def _id(record: ReceivedRecord) -> str:
    return f"{record.partition}-{record.offset}"


def _resolved_by(record: ReceivedRecord) -> list[str]:
    """Return the ids in a marker. A dead letter can have that header too, but is not a marker."""
    headers = dict(record.headers)
    if DEAD_LETTER_AT in headers or record.value or not (ids := headers.get(RESOLVED)):
        return []
    return ids.decode(errors="replace").split(",")
