"""Ports of the read side: what may be asked of a read model.

Each is one trait. The port of an application's own query takes those that it offers:

    class IOrderList(IPageQuery[OrderFilter, OrderSummary], ICountQuery[OrderFilter], Protocol):
        ...

Criteria and rows are plain values of the application: no aggregate, and no row of a database.

Pages of a result: by number, for people who leaf through it.

A page shows rows twice or not at all when rows before it come or go in between, and the further
back it is the longer it takes. Where that matters, scroll.

Scrolling through a result: each part begins behind the last row of the one before.

A position is the sort keys of a row, so rows that come or go elsewhere move nothing: every row
that is there from the first part to the last is met once. A part far behind takes as long as the
first one. Known as keyset pagination, or the seek method (Winand, Use the Index, Luke).
"""

import datetime as dt
import enum
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from typing import Generic, Protocol, TypeVar
from uuid import UUID

import attrs

RowT = TypeVar("RowT")
OtherT = TypeVar("OtherT")
CriteriaT_contra = TypeVar("CriteriaT_contra", contravariant=True)
RowT_co = TypeVar("RowT_co", covariant=True)

_LARGEST_COUNT = 2**63 - 1  # of rows, in LIMIT and OFFSET


def _count(_: object, attribute: "attrs.Attribute[int]", value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError(f"{attribute.name} must be an integer, got {value!r}")
    if value < 1:
        raise ValueError(f"{attribute.name} must be at least 1, got {value!r}")


@attrs.frozen(kw_only=True)
class PageRequest:
    """Which page is asked for.

    Attributes:
        number: The page, from 1.
        size: How many rows a page has, at least 1. Bound it where it comes from a client.
        with_total: Whether all rows are counted, which takes as long as to find them all.

    Raises:
        TypeError: A number is no whole number.
        ValueError: It is below 1; or the page lies behind what databases can count.
    """

    number: int = attrs.field(default=1, validator=_count)
    size: int = attrs.field(default=20, validator=_count)
    with_total: bool = True

    def __attrs_post_init__(self) -> None:
        if self.offset + self.size >= _LARGEST_COUNT:
            raise ValueError(
                f"page number {self.number!r} with size {self.size!r} is out of range: the page "
                f"must end before row {_LARGEST_COUNT}, the database limit"
            )

    @property
    def offset(self) -> int:
        """How many rows come before the page."""
        return (self.number - 1) * self.size


@attrs.frozen(kw_only=True)
class PageResult(Generic[RowT]):
    """One page.

    Attributes:
        rows: Its rows in order; empty behind the end.
        number: The page, from 1.
        size: How many rows a full page has.
        has_next: Whether there are rows behind it.
        total: How many rows there are on all pages; ``None`` where they were not counted.
    """

    rows: tuple[RowT, ...]
    number: int
    size: int
    has_next: bool
    total: int | None = None

    @property
    def page_count(self) -> int | None:
        """How many pages there are; ``None`` where the rows were not counted."""
        return None if self.total is None else -(-self.total // self.size)

    def map(self, change: Callable[[RowT], OtherT]) -> "PageResult[OtherT]":
        """Return the same page of other rows."""
        return PageResult(
            rows=tuple(change(row) for row in self.rows),
            number=self.number,
            size=self.size,
            has_next=self.has_next,
            total=self.total,
        )


ScrollValue = str | int | bool | Decimal | dt.datetime | dt.date | UUID | bytes | None

_KINDS = (str, int, Decimal, dt.date, UUID, bytes, type(None))


def _values(values: Iterable[ScrollValue]) -> tuple[ScrollValue, ...]:
    return tuple(values)


def _can_be_found_again(_: object, attribute: "attrs.Attribute[object]", value: object) -> None:
    if isinstance(value, enum.Enum) or not isinstance(value, _KINDS):
        raise TypeError(
            f"{attribute.name} must be of types that compare exactly (str, int, Decimal, date, "
            f"datetime, UUID or bytes), got {type(value).__qualname__} {value!r}"
        )
    if isinstance(value, Decimal) and not value.is_finite():
        raise ValueError(f"{attribute.name} must be finite, got {value!r}")


@attrs.frozen(kw_only=True)
class ScrollPosition:
    """Just behind one row of an ordered result.

    Attributes:
        order: By what the result is sorted; a position is of use in this order only.
        values: The sort keys of that row. No floats: some databases round them on the way.

    Raises:
        TypeError: A value is of a type that does not compare exactly.
        ValueError: A Decimal is no number.
    """

    order: str = attrs.field(validator=attrs.validators.instance_of(str))
    values: tuple[ScrollValue, ...] = attrs.field(
        converter=_values, validator=attrs.validators.deep_iterable(_can_be_found_again)
    )


@attrs.frozen(kw_only=True)
class ScrollResult(Generic[RowT]):
    """One part of a result.

    Attributes:
        rows: Its rows in order; empty behind the end.
        position: Where the next part begins, also at the end, where rows may be added later;
            ``None`` where nothing was found from the start.
        has_next: Whether there were rows behind it.
    """

    rows: tuple[RowT, ...]
    position: ScrollPosition | None
    has_next: bool

    def map(self, change: Callable[[RowT], OtherT]) -> "ScrollResult[OtherT]":
        """Return the same part with other rows."""
        return ScrollResult(
            rows=tuple(change(row) for row in self.rows),
            position=self.position,
            has_next=self.has_next,
        )


class IOneQuery(Protocol[CriteriaT_contra, RowT_co]):
    """Finds one row."""

    @abstractmethod
    def find_one(self, criteria: CriteriaT_contra) -> RowT_co | None:
        """Return the row that fits, or ``None``."""


class IListQuery(Protocol[CriteriaT_contra, RowT_co]):
    """Finds all rows, where they are known to be few."""

    @abstractmethod
    def find_all(self, criteria: CriteriaT_contra) -> Sequence[RowT_co]:
        """Return every row that fits, in the query's order; empty where none does."""


class ICountQuery(Protocol[CriteriaT_contra]):
    """Counts rows."""

    @abstractmethod
    def count(self, criteria: CriteriaT_contra) -> int:
        """Return how many rows fit."""


class IExistsQuery(Protocol[CriteriaT_contra]):
    """Says whether there is a row."""

    @abstractmethod
    def exists(self, criteria: CriteriaT_contra) -> bool:
        """Say whether any row fits."""


class IPageQuery(Protocol[CriteriaT_contra, RowT]):
    """Finds rows by pages, in an order in which no two rows are equal."""

    @abstractmethod
    def page(self, criteria: CriteriaT_contra, request: PageRequest) -> PageResult[RowT]:
        """Return one page of the rows that fit; an empty one behind the end."""


class IScrollQuery(Protocol[CriteriaT_contra, RowT]):
    """Finds rows part by part, in an order in which no two rows are equal."""

    @abstractmethod
    def scroll(
        self, criteria: CriteriaT_contra, *, after: ScrollPosition | None, limit: int
    ) -> ScrollResult[RowT]:
        """Return the next rows that fit.

        Args:
            criteria: The same as for the parts before.
            after: Where the part before ended; ``None``: from the start.
            limit: How many rows at most, at least 1.

        Raises:
            ScrollPositionError: The position is one of another order.
        """
