"""Writes a consumer group's dead letters to the stream ``<group>-dead-letter``.

A dead letter has the original fields, plus ``dead_letter_*`` fields.
"""

from collections.abc import Mapping
from typing import Final

import attrs

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd_redis.client import Command, RedisConnections, checked
from pragmatic_ddd_redis.durability import Confirmation
from pragmatic_ddd_redis.errors import NoReplyError
from pragmatic_ddd_redis.messages import DATA, StreamEntry
from pragmatic_ddd_redis.reader import StreamLease
from pragmatic_ddd_redis.scripts import DEAD_LETTER

ORIGINAL_STREAM: Final = b"dead_letter_stream"
ORIGINAL_ID: Final = b"dead_letter_id"

_MAX_SCRIPT_ARGUMENTS = 7000  # Lua's unpack fails near 8000
# Sending a large body back can exceed the timeout at each attempt, and so block the stream.
_MAX_SENT_BODY_BYTES = 1024 * 1024
_NOT_COPIED: Final = 0


@attrs.frozen(kw_only=True)
class DeadLetterWriter:
    """Writes dead letters with the configured durability."""

    connections: RedisConnections
    confirmation: Confirmation
    group: str

    @property
    def stream(self) -> str:
        """The key of the dead-letter stream."""
        return self.group + DEAD_LETTER_SUFFIX

    def send(self, entry: StreamEntry, failure: Failure, lease: StreamLease) -> bool:
        """Atomically add a dead letter and acknowledge the entry, if the lease is held.

        An entry with too many fields for a script takes two steps, so its letter may be duplicated.

        Returns:
            Whether the lease was held. If not, nothing was done.

        Raises:
            NotSentError: Nothing was done.
            NoReplyError: The outcome is unknown. A retry adds no second dead letter.
            CommandError: The server rejected the command. Nothing was done.
        """
        fields = _fields(entry, failure)
        if 2 * len(fields) > _MAX_SCRIPT_ARGUMENTS:
            self._add(["XADD", self.stream, "*", *_arguments(fields)])
            self.connections.execute("XACK", entry.stream, self.group, entry.id)
            return True
        keys = (lease.key, entry.stream, self.stream)
        script: Command = ["EVAL", DEAD_LETTER, 3, *keys, lease.token, self.group, entry.id]
        if len(fields.get(DATA, b"")) > _MAX_SENT_BODY_BYTES:
            others = {name: value for name, value in fields.items() if name != DATA}
            letter = self._add([*script, DATA, *_arguments(others)])
            if letter != _NOT_COPIED:
                return letter is not None
        return self._add([*script, b"", *_arguments(fields)]) is not None

    def _add(self, command: Command) -> object:
        commands = [command]
        confirmation = self.confirmation.command
        if confirmation is not None:
            commands.append(confirmation)
        replies = self.connections.exchange(commands)
        letter = checked(replies[0])
        shortfall = None if confirmation is None else self.confirmation.shortfall(replies[1])
        if letter is not None and shortfall is not None:
            raise NoReplyError(shortfall, replies)
        return letter


def _fields(entry: StreamEntry, failure: Failure) -> dict[bytes, bytes]:
    added = {
        ORIGINAL_STREAM: entry.stream.encode(),
        ORIGINAL_ID: entry.id,
        **{name.encode(): text.encode() for name, text in dead_letter_headers(failure).items()},
    }
    return {**(entry.fields or {}), **added}


def _arguments(fields: Mapping[bytes, bytes]) -> list[bytes]:
    return [part for field in fields.items() for part in field]
