"""A domain model that does not import SQLAlchemy."""

from __future__ import annotations

import dataclasses
import enum
import uuid
from decimal import Decimal

import attrs

from pragmatic_ddd import AggregateRoot, DomainEvent, Entity


@attrs.frozen
class TourId:
    value: uuid.UUID


class Currency(enum.Enum):
    EUR = "EUR"
    NOK = "NOK"


@attrs.frozen(kw_only=True)
class Money:
    amount: Decimal
    currency: Currency


@dataclasses.dataclass(frozen=True)
class Offer:
    price: Money
    deposit: Money | None = None


@attrs.frozen
class Seats:
    _count: int


@attrs.frozen
class Contact:
    phone: str | None = None
    email: str | None = None


class Cancelled(DomainEvent, name="mapping.cancelled"):
    pass


class Tour(AggregateRoot, name="mapping.tour"):
    id: TourId
    offer: Offer
    seats: Seats = Seats(8)
    contact: Contact | None = None
    tags: list[str] = attrs.field(factory=list)
    stops: list[Stop] = attrs.field(factory=list)
    _status: str = "open"

    @property
    def status(self) -> str:
        return self._status

    @property
    def route(self) -> str:
        return "".join(stop.id for stop in self.stops)

    def cancel(self) -> None:
        self._status = "cancelled"
        self.collect_event(Cancelled(aggregate_id=self.id))


class Stop(Entity):
    id: str  # unique only within its tour
    _visits: list[Visit] = attrs.field(factory=list)

    @property
    def visits(self) -> list[Visit]:
        return self._visits


@dataclasses.dataclass(kw_only=True, eq=False)
class Visit(Entity):
    id: int | None = None
    sight: str
    fee: Money | None = None
