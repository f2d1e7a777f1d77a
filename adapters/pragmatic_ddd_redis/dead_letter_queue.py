"""Reads, redrives and discards the entries of the stream ``<group>-dead-letter``."""

import contextlib
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from functools import partial
from typing import Any

import attrs

from pragmatic_ddd.application.events.dead_letters import (
    StoredLetter,
    dead_letter_of,
    discard_in_batches,
    foreign_headers,
    redrive_attributes,
    redrive_in_batches,
    required_group,
)
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_AT, DEAD_LETTER_SUFFIX
from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import ConsumerDeadLetter
from pragmatic_ddd_redis.client import Command, RedisConnections, checked
from pragmatic_ddd_redis.config import RedisConfig
from pragmatic_ddd_redis.dead_letter_writer import ORIGINAL_STREAM
from pragmatic_ddd_redis.errors import CommandError, NoReplyError, NotSentError, describe
from pragmatic_ddd_redis.messages import DATA, PREFIX, foreign_fields
from pragmatic_ddd_redis.producer import xadd
from pragmatic_ddd_redis.topology import lease_key, stream_of, streams_of, topic_of

_PAGE_SIZE = 25

_Stored = StoredLetter[bytes]  # with its entry id


@attrs.frozen
class RedisDeadLetterQueue:
    """The dead letters of a consumer group; see ``IDeadLetterQueue``. An id is an entry id.

    Attributes:
        config: The settings of the group's consumers.
    """

    config: RedisConfig = attrs.field(validator=of_type(RedisConfig))

    def __attrs_post_init__(self) -> None:
        required_group(self.config.consumer_group, "redis")

    @property
    def group(self) -> str:
        return required_group(self.config.consumer_group, "redis")

    def exists(self) -> bool:
        with self._connected() as connections:
            try:
                connections.execute("XINFO", "STREAM", self._stream)
            except CommandError as error:
                if "no such key" not in str(error):
                    raise
                return False
        return True

    def read(self) -> Generator[ConsumerDeadLetter]:
        with self._connected() as connections:
            yield from (letter for letter, _ in self._letters(connections))

    def redrive(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._connected() as connections:
            send, remove = partial(self._send, connections), partial(self._remove, connections)
            letters = self._letters(connections)
            return redrive_in_batches(letters, ids, on_progress, send=send, remove=remove)

    def discard(self, ids: Collection[str], on_progress: Callable[[int], object]) -> int:
        with self._connected() as connections:
            remove = partial(self._remove, connections)
            return discard_in_batches(self._letters(connections), ids, on_progress, remove=remove)

    @property
    def _stream(self) -> str:
        return self.group + DEAD_LETTER_SUFFIX

    @contextlib.contextmanager
    def _connected(self) -> Iterator[RedisConnections]:
        try:
            with contextlib.closing(self.config.connections()) as connections:
                yield connections
        except (NotSentError, NoReplyError, CommandError) as error:
            raise InfrastructureError(
                f"{self._stream} on Redis at {self.config.address}: {error}"
            ) from error

    def _letters(self, connections: RedisConnections) -> Iterator[_Stored]:
        if not connections.execute("XLEN", self._stream):
            return
        info = _pairs(connections.execute("XINFO", "STREAM", self._stream))
        start, end = b"-", info[b"last-generated-id"]
        while True:
            page: Any = connections.execute("XRANGE", self._stream, start, end, "COUNT", _PAGE_SIZE)
            for entry_id, fields in page:
                yield _letter(entry_id, _pairs(fields)), entry_id
                start = b"(" + entry_id
            if len(page) < _PAGE_SIZE:
                return

    def _send(
        self, connections: RedisConnections, batch: Sequence[_Stored]
    ) -> list[Exception | None]:
        streams = [
            stream_of(letter.topic, letter.aggregate_id, self.config.partitions)
            for letter, _ in batch
        ]
        for stream in set(streams):
            self._check_consumed(connections, stream)
        commands = [self._copy(letter, to) for (letter, _), to in zip(batch, streams, strict=True)]
        confirmation = self.config.confirmation
        if confirmation.command is None:
            replies = connections.exchange(commands)
        else:
            *replies, confirmed = connections.exchange([*commands, confirmation.command])
            if shortfall := confirmation.shortfall(confirmed):
                raise NoReplyError(f"the copies were {shortfall}", replies)
        return [
            CommandError(describe(reply)) if isinstance(reply, Exception) else None
            for reply in replies
        ]

    def _check_consumed(self, connections: RedisConnections, stream: str) -> None:
        """Reject a stream that the group does not read, because a copy in it would be lost.

        A group remains on its old streams when the number of partitions changes. Only the leases
        of running consumers then show which streams it reads.
        """
        topic, count = topic_of(stream), self.config.partitions
        others = [topic if count > 1 else f"{topic}:0", f"{topic}:{count}"]
        streams = [*streams_of(topic, count), *others]
        owners = connections.exchange([("GET", lease_key(self.group, name)) for name in streams])
        leased = {name for name, owner in zip(streams, owners, strict=True) if checked(owner)}
        read = leased or {name for name in (stream, *others) if self._has_group(connections, name)}
        if stream not in read or not read.isdisjoint(others):
            raise CommandError(
                f"group {self.group} does not read stream {stream}, or has used another number of "
                f"partitions; start its consumers first, and use their value of redis.partitions"
            )

    def _has_group(self, connections: RedisConnections, stream: str) -> bool:
        groups: Any = []
        try:
            groups = connections.execute("XINFO", "GROUPS", stream)
        except CommandError as error:
            if "no such key" not in str(error) and "WRONGTYPE" not in str(error):
                raise
        return any(_pairs(group)[b"name"] == self.group.encode() for group in groups)

    def _copy(self, letter: ConsumerDeadLetter, stream: str) -> Command:
        attributes, failed_at = redrive_attributes(letter, self.group)
        texts = {PREFIX + name: value for name, value in attributes.items()}
        texts |= foreign_headers(letter) | {DEAD_LETTER_AT: failed_at}
        fields = [text.encode() for field in texts.items() for text in field]
        return xadd(stream, [*fields, DATA, letter.payload], max_length=None)

    def _remove(self, connections: RedisConnections, batch: Sequence[_Stored]) -> None:
        connections.execute("XDEL", self._stream, *(entry_id for _, entry_id in batch))


def _pairs(reply: Any) -> dict[bytes, bytes]:  # noqa: ANN401  # redis-py does not type replies
    return dict(zip(reply[::2], reply[1::2], strict=True))


def _letter(entry_id: bytes, fields: dict[bytes, bytes]) -> ConsumerDeadLetter:
    body = fields.pop(DATA, b"")
    texts = {
        name.decode(errors="replace"): value.decode(errors="replace")
        for name, value in fields.items()
    }
    letter = dead_letter_of(
        entry_id.decode(),
        {name[len(PREFIX) :]: text for name, text in texts.items() if name.startswith(PREFIX)},
        body,
        topic=topic_of(texts.get(ORIGINAL_STREAM.decode(), "")),
        details={name: text for name, text in texts.items() if name.startswith("dead_letter_")},
        headers=foreign_fields(fields),
    )
    for name, text in foreign_headers(letter).items():
        if fields.get(name.encode()) != text.encode():
            return attrs.evolve(letter, problem=f"its field {name} is not valid UTF-8")
    return letter
