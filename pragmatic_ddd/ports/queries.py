"""Query ports for read models, with offset and keyset pagination.

Each protocol is one capability. An application's query interface combines those it supports::

    class IOrderList(IPageQuery[OrderFilter, OrderSummary], ICountQuery[OrderFilter], Protocol):
        ...

Criteria and rows are plain application values, not aggregates or database rows.
"""

import datetime as dt
import enum
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Protocol
from uuid import UUID

import attrs

from pragmatic_ddd._plain_text import short_repr

ScrollValue = str | int | bool | Decimal | dt.datetime | dt.date | UUID | bytes | None

_SORT_KEY_TYPES = (str, int, Decimal, dt.date, UUID, bytes, type(None))

_MAX_ROWS = 2**63 - 1  # for LIMIT and OFFSET


def _count(_: object, attribute: "attrs.Attribute[int]", value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{attribute.name} must be an integer, got {short_repr(value)}")
    if value < 1:
        raise ValueError(f"{attribute.name} must be at least 1, got {short_repr(value)}")


@attrs.frozen(kw_only=True)
class PageRequest:
    """A request for a numbered page.

    Attributes:
        number: The page number, starting at 1.
        size: Rows per page, at least 1. If the value comes from a client, enforce a maximum,
            such as the ``max_size`` of an ``OrderedQuery``.
        with_total: Whether to count all matching rows, which costs as much as finding them all.

    Raises:
        TypeError: ``number`` or ``size`` is not an integer.
        ValueError: ``number`` or ``size`` is below 1, or the offset exceeds the database limit.
    """

    number: int = attrs.field(default=1, validator=_count)
    size: int = attrs.field(default=20, validator=_count)
    with_total: bool = True

    def __attrs_post_init__(self) -> None:
        if self.offset + self.size >= _MAX_ROWS:
            raise ValueError(
                f"page number {self.number!r} with size {self.size!r} is out of range: the page "
                f"must end before row {_MAX_ROWS}, the database limit"
            )

    @property
    def offset(self) -> int:
        """The number of rows before the page."""
        return (self.number - 1) * self.size


@attrs.frozen(kw_only=True)
class PageResult[RowT]:
    """One page of a query result.

    Attributes:
        rows: The rows in order; empty past the end of the result.
        number: The page number, starting at 1.
        size: The number of rows in a full page.
        has_next: Whether more rows follow.
        total: The number of rows on all pages, or ``None`` if they were not counted.
    """

    rows: tuple[RowT, ...]
    number: int
    size: int
    has_next: bool
    total: int | None = None

    @property
    def page_count(self) -> int | None:
        """The number of pages, or ``None`` if the rows were not counted."""
        return None if self.total is None else -(-self.total // self.size)

    def map[OtherT](self, change: Callable[[RowT], OtherT]) -> PageResult[OtherT]:
        """Return a copy with ``change`` applied to each row."""
        return PageResult(
            rows=tuple(change(row) for row in self.rows),
            number=self.number,
            size=self.size,
            has_next=self.has_next,
            total=self.total,
        )


def _values(values: Iterable[ScrollValue]) -> tuple[ScrollValue, ...]:
    return tuple(values)


def _check_sort_key(_: object, attribute: "attrs.Attribute[object]", value: object) -> None:
    if isinstance(value, enum.Enum) or not isinstance(value, _SORT_KEY_TYPES):
        raise TypeError(
            f"{attribute.name} must be of types that compare exactly (str, int, Decimal, date, "
            f"datetime, UUID or bytes), got {type(value).__qualname__} {short_repr(value)}"
        )
    if isinstance(value, Decimal) and not value.is_finite():
        raise ValueError(f"{attribute.name} must be finite, got {short_repr(value)}")


@attrs.frozen(kw_only=True)
class ScrollPosition:
    """A cursor that points just after one row of an ordered result.

    Attributes:
        order: The sort order. The position is valid only for this order.
        values: The row's sort keys. Floats are not allowed, because some databases round them.

    Raises:
        TypeError: A value is of a type that does not compare exactly.
        ValueError: A ``Decimal`` is not finite.
    """

    order: str = attrs.field(validator=attrs.validators.instance_of(str))
    values: tuple[ScrollValue, ...] = attrs.field(
        converter=_values, validator=attrs.validators.deep_iterable(_check_sort_key)
    )


@attrs.frozen(kw_only=True)
class ScrollResult[RowT]:
    """One batch of a scrolled result.

    Attributes:
        rows: The rows in order; empty past the end of the result.
        position: Where the next batch starts. Also set at the end of the result, because rows may
            be added later. ``None`` if scrolling from the start found no rows.
        has_next: Whether more rows follow.
    """

    rows: tuple[RowT, ...]
    position: ScrollPosition | None
    has_next: bool

    def map[OtherT](self, change: Callable[[RowT], OtherT]) -> ScrollResult[OtherT]:
        """Return a copy with ``change`` applied to each row."""
        return ScrollResult(
            rows=tuple(change(row) for row in self.rows),
            position=self.position,
            has_next=self.has_next,
        )


class IOneQuery[CriteriaT, RowT](Protocol):
    """Finds one row."""

    @abstractmethod
    def find_one(self, criteria: CriteriaT) -> RowT | None:
        """Return the matching row, or ``None``."""


class IListQuery[CriteriaT, RowT](Protocol):
    """Finds all matching rows. Intended for small results."""

    @abstractmethod
    def find_all(self, criteria: CriteriaT) -> Sequence[RowT]:
        """Return all matching rows in the query's order."""


class ICountQuery[CriteriaT](Protocol):
    """Counts rows."""

    @abstractmethod
    def count(self, criteria: CriteriaT) -> int:
        """Return the number of matching rows."""


class IExistsQuery[CriteriaT](Protocol):
    """Checks whether a row exists."""

    @abstractmethod
    def exists(self, criteria: CriteriaT) -> bool:
        """Return whether any row matches."""


class IPageQuery[CriteriaT, RowT](Protocol):
    """Offset pagination over a unique sort order.

    Rows can be repeated or missed if earlier rows are inserted or deleted between requests, and
    later pages are slower. If that matters, use ``IScrollQuery``.
    """

    @abstractmethod
    def page(self, criteria: CriteriaT, request: PageRequest) -> PageResult[RowT]:
        """Return one page of matching rows. A page past the end is empty."""


class IScrollQuery[CriteriaT, RowT](Protocol):
    """Keyset pagination over a unique sort order.

    Each batch starts after the sort keys of the previous batch's last row. Inserts and deletes do
    not shift the position, so every row that exists throughout is returned once, and later batches
    are as fast as the first. Also known as the seek method (Winand, Use the Index, Luke).
    """

    @abstractmethod
    def scroll(
        self, criteria: CriteriaT, *, after: ScrollPosition | None, limit: int
    ) -> ScrollResult[RowT]:
        """Return the next batch of matching rows.

        Args:
            criteria: The same criteria as for the previous batches.
            after: The previous batch's position, or ``None`` to start from the beginning.
            limit: The maximum number of rows, at least 1.

        Raises:
            ScrollPositionError: The position belongs to a different sort order.
        """
