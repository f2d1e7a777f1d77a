"""Reads, redrives and discards the messages of the queue ``<group>-dead-letter``.

A message has no position in a queue, so a dead letter's id is a hash of its content. Dead letters
are listed by the time of their failure, because reading them can reorder the queue.
"""

import contextlib
import datetime as dt
import hashlib
import json
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from functools import partial
from typing import Final

import attrs

from pragmatic_ddd.application.events.dead_letters import (
    StoredLetter,
    dead_letter_of,
    discard_in_batches,
    foreign_headers,
    is_foreign,
    redrive_attributes,
    redrive_in_batches,
    required_group,
)
from pragmatic_ddd.application.events.wire_format import (
    CONSUMERGROUP,
    DATACONTENTTYPE,
    DEAD_LETTER_AT,
    SOURCE,
)
from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import ConsumerDeadLetter
from pragmatic_ddd_rabbitmq.client import Connector
from pragmatic_ddd_rabbitmq.config import RabbitMqConfig
from pragmatic_ddd_rabbitmq.dead_letter_writer import (
    DROPPED_HEADERS,
    ORIGINAL_EXCHANGE,
    ORIGINAL_QUEUE,
    short_string,
)
from pragmatic_ddd_rabbitmq.errors import LinkLostError, NotConnectedError
from pragmatic_ddd_rabbitmq.messages import (
    JSON,
    OutgoingMessage,
    ReceivedMessage,
    as_foreign,
    headers_of,
    text_of,
)
from pragmatic_ddd_rabbitmq.producer import ConfirmingPublisher
from pragmatic_ddd_rabbitmq.queue_snapshot import HeldMessage, QueueSnapshot, snapshot_of

_ID_LENGTH: Final = 16
_UNKNOWN_TIME: Final = dt.datetime.max.replace(tzinfo=dt.UTC)

_Stored = StoredLetter[Sequence[HeldMessage]]  # with its identical duplicates


@attrs.frozen
class RabbitMqDeadLetterQueue:
    """The dead letters of a consumer group; see ``IDeadLetterQueue``.

    An id is a hash of the content. Every call receives the whole queue, and only one can do so at
    a time. Another waits for up to ``confirm_timeout``, then raises ``InfrastructureError``.

    Attributes:
        config: The settings of the group's consumers.
    """

    config: RabbitMqConfig = attrs.field(validator=of_type(RabbitMqConfig))

    def __attrs_post_init__(self) -> None:
        required_group(self.config.consumer_group, "rabbitmq")

    @property
    def group(self) -> str:
        return required_group(self.config.consumer_group, "rabbitmq")

    def exists(self) -> bool:
        with self._snapshot() as snapshot:
            return snapshot.exists

    def read(self) -> Generator[ConsumerDeadLetter]:
        with self._snapshot() as snapshot:
            snapshot.release()  # a slow caller must not block other operators
            yield from (letter for letter, _ in _letters(snapshot))

    def redrive(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._snapshot() as snapshot, self._publisher() as publisher:
            send, remove = partial(self._send, publisher), partial(_remove, snapshot)
            letters = _letters(snapshot)
            return redrive_in_batches(letters, ids, on_progress, send=send, remove=remove)

    def discard(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._snapshot() as snapshot:
            remove = partial(_remove, snapshot)
            return discard_in_batches(_letters(snapshot), ids, on_progress, remove=remove)

    @contextlib.contextmanager
    def _snapshot(self) -> Iterator[QueueSnapshot]:
        try:
            with snapshot_of(self.config, self.group) as snapshot:
                yield snapshot
        except (LinkLostError, NotConnectedError) as error:
            raise InfrastructureError(f"{self.group}-dead-letter on RabbitMQ: {error}") from error

    @contextlib.contextmanager
    def _publisher(self) -> Iterator[ConfirmingPublisher]:
        publisher = ConfirmingPublisher(
            connect=Connector.of(self.config).connect,
            prepare=lambda *_: None,
            connect_timeout=self.config.connect_timeout,
            confirm_timeout=self.config.confirm_timeout,
            heartbeat=self.config.heartbeat,
        )
        publisher.start()
        try:
            yield publisher
        finally:
            publisher.close(within=dt.timedelta())

    def _send(
        self, publisher: ConfirmingPublisher, batch: Sequence[_Stored]
    ) -> list[Exception | None]:
        results = publisher.publish([self._copy(letter) for letter, _ in batch])
        return [
            InfrastructureError(f"cannot redrive {letter.id} to exchange {self.group}: {result}")
            if isinstance(result, Exception)
            else None
            for (letter, _), result in zip(batch, results, strict=True)
        ]

    def _copy(self, letter: ConsumerDeadLetter) -> OutgoingMessage:
        attributes, failed_at = redrive_attributes(letter, self.group)
        if CONSUMERGROUP not in letter.headers:  # a letter of an earlier redrive has its topic
            attributes[SOURCE] = letter.topic  # selects the decoder, which the exchange cannot
        return OutgoingMessage(
            exchange=self.group,  # bound only to the group's queues
            routing_key=short_string(
                letter.aggregate_id if is_foreign(letter) else letter.event_type
            ),
            body=letter.payload,
            message_id=short_string(letter.message_id),
            type=short_string(letter.event_type),
            content_type=short_string(attributes.get(DATACONTENTTYPE, JSON)),
            headers={
                **foreign_headers(letter),
                **headers_of(attributes),
                DEAD_LETTER_AT: failed_at,
            },
        )


def _remove(snapshot: QueueSnapshot, batch: Sequence[_Stored]) -> None:
    snapshot.remove(held for _, duplicates in batch for held in duplicates)


def _letters(snapshot: QueueSnapshot) -> Iterator[_Stored]:
    """Sort by the time of failure, because a partial read by any tool reorders a quorum queue."""
    duplicates: dict[str, list[HeldMessage]] = {}
    failed_at: dict[str, dt.datetime] = {}
    for held in snapshot.messages:
        letter = _letter(held.message, snapshot.body(held))
        duplicates.setdefault(letter.id, []).append(held)
        failed_at[letter.id] = letter.failed_at or _UNKNOWN_TIME
    for letter_id in sorted(failed_at, key=failed_at.__getitem__):
        held = duplicates[letter_id][0]
        yield _letter(held.message, snapshot.body(held)), duplicates[letter_id]


def _letter(message: ReceivedMessage, body: bytes) -> ConsumerDeadLetter:
    details = _details(message)
    content = json.dumps([message.attributes, details], sort_keys=True).encode() + body
    problem = None
    if message.unreadable:
        problem = f"its properties cannot be read ({message.unreadable})"
    elif DROPPED_HEADERS in details:
        problem = f"{details[DROPPED_HEADERS]} of its headers did not fit and were dropped"
    return dead_letter_of(
        hashlib.sha256(content).hexdigest()[:_ID_LENGTH],
        message.attributes,
        body,
        topic=details.get(ORIGINAL_EXCHANGE) or details.get(ORIGINAL_QUEUE, ""),
        details=details,
        problem=problem,
        headers=as_foreign(message).headers,
    )


def _details(message: ReceivedMessage) -> dict[str, str]:
    """Return the ``dead_letter_*`` headers, or their equivalents if RabbitMQ dead-lettered it."""
    match message.headers.get("x-death"):  # a consumer's dead letter has it only as text
        case [dict() as latest, *_]:
            return {
                ORIGINAL_EXCHANGE: text_of(latest.get("exchange", "")),
                ORIGINAL_QUEUE: text_of(latest.get("queue", "")),
                DEAD_LETTER_AT: text_of(latest.get("time", "")),
                "dead_letter_error": f"dead-lettered by RabbitMQ: {text_of(latest.get('reason'))}",
            }
        case _:
            return {
                name: text_of(value)
                for name, value in message.headers.items()
                if name.startswith("dead_letter_")
            }
