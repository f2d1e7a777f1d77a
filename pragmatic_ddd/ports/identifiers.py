"""Ports for generating ids and reserving id ranges.

A process reserves a segment in one short transaction, then issues its ids from memory::

    sequence "shop.order"   1 ────── 1000 │ 1001 ────── 2000 │ 2001 …
                            process A       process B          still free
"""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Protocol

import attrs

# The maximum of a signed 64-bit integer (BIGINT).
MAX_ID = 2**63 - 1


class IIdGenerator[T](Protocol):
    """Generates unique ids. Thread-safe."""

    @abstractmethod
    def next_id(self) -> T:
        """Return an id that has never been issued before.

        Raises:
            IdAllocationError: No id is currently available.
        """


class IBatchIdGenerator[T](IIdGenerator[T], Protocol):
    """An ``IIdGenerator`` that also generates several ids at once, as the built-in ones do."""

    @abstractmethod
    def next_ids(self, count: int) -> Sequence[T]:
        """Return ``count`` new ids, which need not be consecutive.

        Raises:
            IdAllocationError: Not enough ids are currently available.
            TypeError: ``count`` is not an integer.
            ValueError: ``count`` is negative.
        """


@attrs.frozen
class IdSegment:
    """A range of ids reserved for one caller.

    Attributes:
        sequence: Name of the sequence.
        first: Its smallest id, at least 1.
        last: Its largest id, at most ``MAX_ID``.

    Raises:
        ValueError: The range is empty or out of bounds.
    """

    sequence: str
    first: int
    last: int

    def __attrs_post_init__(self) -> None:
        if not 1 <= self.first <= self.last <= MAX_ID:
            raise ValueError(
                f"invalid segment {self.first} to {self.last}: "
                f"expected 1 <= first <= last <= {MAX_ID}"
            )

    @property
    def size(self) -> int:
        """The number of ids in the segment."""
        return self.last - self.first + 1


class IIdSegmentAllocator(Protocol):
    """Reserves ranges of ids. Implementations must pass ``IdSegmentAllocatorContract``.

    Any number of threads and processes may call it concurrently.
    """

    @abstractmethod
    def allocate(self, sequence: str, *, size: int) -> IdSegment:
        """Reserve the ids that directly follow the sequence's last reserved segment.

        The reservation is committed in a separate transaction. It never joins the caller's, because
        a rollback would let other callers reserve the same ids.

        Args:
            sequence: Name of an existing sequence.
            size: The number of ids, at least 1.

        Returns:
            A segment of exactly ``size`` ids. Unused ids are never reissued.

        Raises:
            UnknownIdSequenceError: There is no sequence of that name.
            IdSequenceExhaustedError: Fewer than ``size`` ids remain. Nothing was reserved.
            IdAllocationError: The database failed, or the call would block on the calling thread's
                open transaction. A connection loss during the commit may leave a segment reserved
                but unused.
            TypeError: ``sequence`` is not a string, or ``size`` is not an integer.
            ValueError: The size is below 1.
        """

    @abstractmethod
    def would_wait_for_caller(self) -> bool:
        """Return whether ``allocate`` would block on the calling thread's open transaction.

        If so, this thread must not wait for an allocation, even one in another thread. This happens
        on SQLite, where a unit of work holds the database's only write lock.
        """
