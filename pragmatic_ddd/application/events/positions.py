"""Compares a consumer group's position with the messages that its broker still has."""

import datetime as dt
import logging
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from typing import Self

import attrs

from pragmatic_ddd.application.events.broker import BrokerInternals

_logger = logging.getLogger(__name__)


@attrs.frozen
class QueuePosition:
    """The next offset that a group reads in a queue or partition, and the offsets that it has."""

    offset: int | None
    stored: range

    @property
    def expired(self) -> int:
        """The number of deleted offsets that the group has not read, as far as that is known."""
        return 0 if self.offset is None else max(0, self.stored.start - self.offset)

    @property
    def is_intact(self) -> bool:
        """Whether no unread message is gone. Without an offset, it must have its first one."""
        return self.stored.start <= (self.offset or 0) <= self.stored.stop


@attrs.frozen(kw_only=True)
class Unread:
    """What has become of the messages after a group's position in one topic.

    Attributes:
        is_kept: Whether the broker shows that the group has a position, and will get them all.
        expired: How many the broker shows that it has deleted.
        may_be_markers: Whether those can all be offsets that ended a producer's transactions.
    """

    is_kept: bool = False
    expired: int = 0
    may_be_markers: bool = False

    @classmethod
    def of(cls, queues: Collection[QueuePosition]) -> Self:
        """Sum up the queues of a topic."""
        has_position = any(queue.offset is not None for queue in queues)
        return cls(
            is_kept=has_position and all(queue.is_intact for queue in queues),
            expired=sum(queue.expired for queue in queues),
        )


class GroupPositions(ABC):
    """Reads the position of an event manager's group, if its broker keeps one for each group."""

    @abstractmethod
    def unread(self, topic: str) -> Unread:
        """Ask the broker. It works without a start, and changes nothing.

        Raises:
            InfrastructureError: The broker is unreachable or denies access.
        """

    def has_older_backlog(self, topic: str, age: dt.timedelta) -> bool:  # noqa: ARG002
        """Return whether the group gets all unread messages up to that age, and an older one.

        It is asked only if ``unread`` cannot vouch for the topic.
        """
        return False


def positions_of(manager: object) -> GroupPositions | None:
    """Return the positions of an event manager's group, if it can read them."""
    internals = getattr(manager, "internals", None)
    positions = internals.positions() if isinstance(internals, BrokerInternals) else None
    return positions if isinstance(positions, GroupPositions) else None


def intact_topics(manager: object, topics: Iterable[str]) -> set[str]:
    """Return the topics of which the broker shows that it has everything after the position."""
    intact: set[str] = set()
    if (positions := positions_of(manager)) is None:
        return intact
    for topic in topics:
        try:
            if positions.unread(topic).is_kept:
                intact.add(topic)
        except Exception as error:  # noqa: BLE001  # the caller must assume a loss, whatever the cause
            _logger.info("cannot tell whether topic %s has all unread messages: %s", topic, error)
            break  # in an outage, each further topic would delay the start by a timeout
    return intact


def has_older_backlog(manager: object, topic: str, age: dt.timedelta) -> bool:
    """See ``GroupPositions.has_older_backlog``. If the broker cannot tell, it is false."""
    positions = positions_of(manager)
    try:
        return positions is not None and positions.has_older_backlog(topic, age)
    except Exception as error:  # noqa: BLE001  # the caller must assume a loss, whatever the cause
        _logger.info("cannot read the backlog of topic %s: %s", topic, error)
        return False
