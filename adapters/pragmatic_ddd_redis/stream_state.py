"""Finds out whether a stream still continues at a position.

Entry ids are not consecutive, so a position's offset counts the entries that were added before it.
While the last entry that was read is still there, nothing after it can have been trimmed. After
that, only the counts tell whether an unread entry was trimmed too.
"""

from typing import Final

import attrs

from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd.application.events.topic_log import Gap, replaced
from pragmatic_ddd.ports.positions import Position
from pragmatic_ddd_redis.entry_ids import BEGINNING, before, parse_id

_NO_ENTRY: Final = "~"  # marks an id that only separates the read entries from the others


def position_at(entry_id: bytes, offset: int, *, is_entry: bool = True) -> Position:
    """Return the position after an id."""
    if entry_id == BEGINNING:
        return Position(offset)
    last_id = ("" if is_entry else _NO_ENTRY) + entry_id.decode()
    milliseconds, _ = parse_id(entry_id)
    return Position(offset, last_id, min(milliseconds, 2**63 - 1))  # a producer can choose the id


def id_of(position: Position) -> bytes:
    """Return the id after which a position's unread entries are."""
    return position.last_id.removeprefix(_NO_ENTRY).encode() or BEGINNING


@attrs.frozen
class StreamState:
    """The result of the script ``DESCRIBE``. A missing stream is described like a new one.

    Attributes:
        first_id: That of the oldest entry, if there is any.
        highest_id: That of the newest entry that the stream ever had.
        highest_deleted_id: The highest that ``XDEL`` has deleted.
        length: The number of entries.
        added: The number of entries that it ever had; ``None`` before Redis 7.
        has_entry: Whether it has an entry with the given id.
    """

    first_id: bytes | None
    highest_id: bytes
    highest_deleted_id: bytes
    length: int
    added: int | None
    has_entry: bool = attrs.field(converter=bool)

    @property
    def removed(self) -> int:
        """The number of trimmed and deleted entries, as far as it is known."""
        return 0 if self.added is None else self.added - self.length

    def gap(self, stream: str, position: Position) -> Gap | None:
        """Return the gap at the position whose id the script was given, if there is one."""
        last_id = id_of(position)
        last = parse_id(last_id)
        name = f"stream {stream}"
        is_adjacent = self.first_id is not None and before(self.first_id) == last_id
        if self.has_entry or self.highest_id == last_id or is_adjacent:
            return None
        if parse_id(self.highest_id) < last:
            ends = f"{name} ends at id {self.highest_id.decode()}"
            return replaced(f"{ends}, but it was read up to id {last_id.decode()}")
        is_missing = replaced(f"{name} no longer has the last entry read, {last_id.decode()}")
        if self.first_id is not None and parse_id(self.first_id) < last:  # so it was not trimmed
            was_deleted = parse_id(self.highest_deleted_id) >= last
            return None if was_deleted or position.last_id.startswith(_NO_ENTRY) else is_missing
        if self.added is None:
            reason = f"the entries of {name} after id {last_id.decode()} may have expired unread"
            return Gap(reason, is_expiry=True) if position.last_id else None
        if self.removed > position.offset:
            expired = counted(self.removed - position.offset, "message")
            reason = f"{expired} of {name} expired unread (after id {last_id.decode()})"
            return Gap(reason, is_expiry=True)
        return is_missing if self.removed < position.offset else None
