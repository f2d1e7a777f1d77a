"""Reads and resolves the dead letters in the topic ``<group>-dead-letter``, for both adapters.

RocketMQ cannot delete a message. A resolved dead letter is hidden by a marker that names it. The
marker follows it in the same queue, so it never expires first.

A dead letter with the property ``dead_letter_altered`` cannot be redriven. The redriven copy for a
delayed subscriber is due immediately.
"""

import functools
import heapq
import re
import zlib
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Final

import attrs

from pragmatic_ddd.application.events import wire_format as wire
from pragmatic_ddd.application.events.dead_letters import (
    StoredLetter,
    dead_letter_of,
    discard_in_batches,
    foreign_headers,
    is_foreign,
    redrive_attributes,
    redrive_in_batches,
)
from pragmatic_ddd.application.events.formats import hidden_from_java
from pragmatic_ddd.errors import EventDeserializationError, InfrastructureError
from pragmatic_ddd.ports.dead_letters import ConsumerDeadLetter
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.compression import decompress
from pragmatic_ddd_rocketmq_remoting.dead_letter_writer import (
    ALTERED,
    COMPRESSED,
    ORIGINAL_TOPIC,
    Letter,
)
from pragmatic_ddd_rocketmq_remoting.events import (
    NO_TEXT,
    PREFIX,
    TAGS,
    key_of,
    tag_of,
)
from pragmatic_ddd_rocketmq_remoting.messages import MAX_BODY_BYTES, SHARDING_KEY, StoredMessage
from pragmatic_ddd_rocketmq_remoting.queues import Queue, queues_of

type SendCopies[MessageT] = Callable[[Sequence[MessageT]], Sequence[Exception | None]]

RESOLVED: Final = "dead_letter_resolved"

_FOREIGN_TOPIC = "dead_letter_foreign_topic"  # marks the letter of a foreign message
_SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}")


class RemotingDeadLetterQueue[MessageT](ABC):
    """The base of both ``IDeadLetterQueue`` implementations. Each sends its own copies."""

    @property
    @abstractmethod
    def group(self) -> str:
        """The consumer group."""

    @abstractmethod
    def _client(self) -> Client:
        """Return the client that reads the topic and writes markers."""

    @abstractmethod
    def _copy(self, letter: ConsumerDeadLetter, properties: Mapping[str, str]) -> MessageT:
        """Return the message that redrives a letter, or raise ``ValueError`` if it is invalid."""

    @abstractmethod
    def _sender(self) -> AbstractContextManager[SendCopies[MessageT]]:
        """Connect a function that sends copies, and returns an error or ``None`` for each."""

    def exists(self) -> bool:
        """Return whether the dead-letter topic exists."""
        return bool(queues_of(self._client(), self.group + wire.DEAD_LETTER_SUFFIX))

    def read(self) -> Generator[ConsumerDeadLetter]:
        """Yield the dead letters, oldest first, and remove none; see ``IDeadLetterQueue``."""
        for letter, _ in self._letters():
            yield letter

    def redrive(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        """Deliver dead letters again, to this group only; see ``IDeadLetterQueue``."""
        with ExitStack() as stack:
            sender = functools.cache(lambda: stack.enter_context(self._sender()))

            def send(batch: Sequence[StoredLetter[Queue]]) -> list[Exception | None]:
                errors = sender()([self._copy_of(letter) for letter, _ in batch])
                return [None if error is None else _not_redriven(error) for error in errors]

            return redrive_in_batches(self._letters(), ids, on_progress, send=send, remove=_mark)

    def discard(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        """Remove dead letters without delivering them; see ``IDeadLetterQueue``."""
        return discard_in_batches(self._letters(), ids, on_progress, remove=_mark)

    def _letters(self) -> Iterator[StoredLetter[Queue]]:
        """Merge the queues by time, because an aggregate moves if their number changes."""
        queues = queues_of(self._client(), self.group + wire.DEAD_LETTER_SUFFIX)
        found = [_unresolved(queue, queue.offsets()) for queue in queues]
        for message, queue in heapq.merge(*found, key=lambda pair: pair[0].stored_at_ms):
            yield self._checked(_letter(queue, message)), queue

    def _checked(self, letter: ConsumerDeadLetter) -> ConsumerDeadLetter:
        if letter.problem is None:
            try:
                self._copy_of(letter)
            except ValueError as error:
                return attrs.evolve(letter, problem=f"its copy cannot be sent ({error})")
        return letter

    def _copy_of(self, letter: ConsumerDeadLetter) -> MessageT:
        attributes, failed_at = redrive_attributes(letter, self.group)
        properties = {PREFIX + name: value for name, value in attributes.items()}
        return self._copy(letter, properties | {wire.DEAD_LETTER_AT: failed_at})


def copy_parts(letter: ConsumerDeadLetter, properties: Mapping[str, str]) -> Letter:
    """Return the parts of the message that redrives a dead letter."""
    body, key, tag = letter.payload, key_of(letter.message_id), tag_of(letter.event_type)
    if is_foreign(letter):
        key, tag = letter.aggregate_id or NO_TEXT, foreign_headers(letter)[TAGS]
        body = hidden_from_java(body)
    return Letter(
        topic=letter.topic,
        body=body,
        sharding_key=letter.aggregate_id or key,
        key=key,
        tag=tag,
        properties=properties,
    )


def _unresolved(queue: Queue, offsets: range) -> Iterator[tuple[StoredMessage, Queue]]:
    resolved = {
        letter_id
        for marker in queue.read(offsets, tag=RESOLVED)
        for letter_id in marker.properties.get(RESOLVED, "").split(",")
    }
    for message in queue.read(offsets):
        if RESOLVED not in message.properties and _id(queue, message) not in resolved:
            yield message, queue


def _id(queue: Queue, message: StoredMessage) -> str:
    name = queue.broker.name
    if not _SAFE_NAME.fullmatch(name):
        name = f"{zlib.crc32(name.encode(errors='replace')):08x}"
    return f"{name}-{queue.number}-{message.offset}"


def _letter(queue: Queue, message: StoredMessage) -> ConsumerDeadLetter:
    properties = message.properties
    details = {name: text for name, text in properties.items() if name.startswith("dead_letter_")}
    body = message.body
    problem = None
    if message.body_error:
        problem = f"its body cannot be read ({message.body_error})"
    elif altered := properties.get(ALTERED):
        problem = f"it was altered to fit the dead-letter topic ({altered})"
    elif COMPRESSED in properties:  # the missing package may have been installed since
        try:
            body = decompress(body, MAX_BODY_BYTES)
        except ValueError as error:
            problem = f"its body cannot be read ({error})"
        else:
            # The consumer could not see the envelope. Every group would handle a foreign copy.
            if _is_envelope(body):
                details.pop(_FOREIGN_TOPIC, None)
    return dead_letter_of(
        _id(queue, message),
        {
            name.removeprefix(PREFIX): value
            for name, value in properties.items()
            if name.startswith(PREFIX)
        },
        body,
        topic=properties.get(ORIGINAL_TOPIC, ""),
        details=details,
        problem=problem,
        headers={TAGS: properties.get(TAGS, NO_TEXT)},
    )


def _is_envelope(body: bytes) -> bool:
    """Return whether a body is a CloudEvent in structured mode, even an invalid one."""
    try:
        attributes, _ = wire.in_binary_mode({}, body, where="")
    except EventDeserializationError:
        return True
    return wire.TYPE in attributes


def _mark(letters: Sequence[StoredLetter[Queue]]) -> None:
    """Write one marker per queue. A FIFO topic requires a sharding key, and RocketMQ a body."""
    ids: defaultdict[Queue, list[str]] = defaultdict(list)
    for letter, queue in letters:
        ids[queue].append(letter.id)
    for queue, resolved in ids.items():
        queue.append(
            b"null", {RESOLVED: ",".join(resolved), TAGS: RESOLVED, SHARDING_KEY: RESOLVED}
        )


def _not_redriven(cause: Exception) -> InfrastructureError:
    error = InfrastructureError(f"cannot redrive a dead letter: {cause}")
    error.__cause__ = cause
    return error
