"""Compares a consumer's positions with the messages that its broker still has."""

from abc import ABC, abstractmethod
from collections.abc import Mapping

import attrs

from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd.ports.positions import Position, Start


@attrs.frozen
class Gap:
    """Why a consumer cannot continue at its position without missing messages.

    Attributes:
        reason: What is missing, as a clause.
        is_expiry: Whether all messages that the partition still has are unread.
    """

    reason: str
    is_expiry: bool = False


class TopicLog(ABC):
    """The partitions of one topic, by name. It joins no group, and changes nothing.

    Its methods raise ``InfrastructureError``, at the latest when the connection is closed.
    """

    @abstractmethod
    def has_messages(self) -> bool:
        """Return whether the topic exists and is not empty."""

    @abstractmethod
    def committed(self) -> dict[str, Position]:
        """Return the group's position on the broker, for each partition in which it has one."""

    @abstractmethod
    def locate(self, target: Start | int) -> dict[str, Position]:
        """Return each partition's end, its beginning, or its position at a time in milliseconds."""

    @abstractmethod
    def gaps(self, positions: Mapping[str, Position]) -> dict[str, Gap]:
        """Return the gaps at these positions. A partition that does not exist has none."""

    def offline_partitions(self) -> set[str]:
        """Return those that a consumer can be assigned, although no broker serves them now."""
        return set()


def gap_in(name: str, position: Position, kept: range, found_id: str | None) -> Gap | None:
    """Return the gap in a partition whose messages have consecutive offsets, if it has one.

    Args:
        name: Names the partition in the reason.
        position: The consumer's position.
        kept: The offsets that the partition still has.
        found_id: The id of the message that is now where the last one was read, if there is any.
    """
    offset = position.offset
    if offset > kept.stop:
        return replaced(f"{name} ends at offset {kept.stop}, but it was read up to offset {offset}")
    if offset < kept.start:
        expired = counted(kept.start - offset, "message")
        offsets = f"offsets {offset} to {kept.start - 1}"
        return Gap(f"{expired} of {name} expired unread ({offsets})", is_expiry=True)
    if position.last_id and found_id not in (None, position.last_id):
        return replaced(
            f"{name} has another message in place of the last one read, before offset {offset}"
        )
    return None


def replaced(evidence: str) -> Gap:
    """Return the gap of a partition that no longer has the history that was read."""
    return Gap(f"{evidence}, so the broker has lost its latest messages, or it was recreated")
