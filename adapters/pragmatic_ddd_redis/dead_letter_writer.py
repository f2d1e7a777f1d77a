"""Writes a consumer group's dead letters to the stream ``<group>-dead-letter``.

A dead letter has the original fields, plus ``dead_letter_*`` fields.
"""

from typing import Final

import attrs

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd_redis.client import Command, RedisConnections, checked
from pragmatic_ddd_redis.durability import Confirmation
from pragmatic_ddd_redis.errors import NoReplyError
from pragmatic_ddd_redis.messages import StreamEntry
from pragmatic_ddd_redis.reader import StreamLease
from pragmatic_ddd_redis.scripts import DEAD_LETTER

ORIGINAL_STREAM: Final = b"dead_letter_stream"
ORIGINAL_ID: Final = b"dead_letter_id"

_MAX_SCRIPT_ARGUMENTS = 7000  # Lua's unpack fails near 8000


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
        if len(fields) <= _MAX_SCRIPT_ARGUMENTS:
            keys = (lease.key, entry.stream, self.stream)
            return self._add(
                ["EVAL", DEAD_LETTER, 3, *keys, lease.token, self.group, entry.id, *fields]
            )
        self._add(["XADD", self.stream, "*", *fields])
        self.connections.execute("XACK", entry.stream, self.group, entry.id)
        return True

    def _add(self, command: Command) -> bool:
        commands = [command]
        confirmation = self.confirmation.command
        if confirmation is not None:
            commands.append(confirmation)
        replies = self.connections.exchange(commands)
        letter = checked(replies[0])
        shortfall = None if confirmation is None else self.confirmation.shortfall(replies[1])
        if letter is not None and shortfall is not None:
            raise NoReplyError(shortfall, replies)
        return letter is not None


def _fields(entry: StreamEntry, failure: Failure) -> list[bytes]:
    added = {
        ORIGINAL_STREAM: entry.stream.encode(),
        ORIGINAL_ID: entry.id,
        **{name.encode(): text.encode() for name, text in dead_letter_headers(failure).items()},
    }
    fields = {**(entry.fields or {}), **added}
    return [part for field in fields.items() for part in field]
