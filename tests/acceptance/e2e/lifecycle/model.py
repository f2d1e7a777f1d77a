"""What all releases of the service share: its events, its tables and its configuration."""

import json
import os
from typing import Self

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_sqlalchemy import Versioned

SERVICE = "shop"

_VARIABLE = "PRAGMATIC_DDD_E2E_RELEASE"


@attrs.frozen(kw_only=True)
class Release:
    """The code and configuration that a process or a command runs with.

    Attributes:
        fault_file: While this file exists, handlers fail or postpone their events.
        has_loyalty: Adds the subscriber ``loyalty``, and subscribes the ledger to ``OrderViewed``.
        topic: The topic on RocketMQ, or ``None`` without a broker.
    """

    database_url: str
    fault_file: str
    ledger_name: str = "ledger"
    saga_name: str = "shop.checkout"
    has_loyalty: bool = False
    topic: str | None = None

    @classmethod
    def from_environment(cls) -> Self:
        return cls(**json.loads(os.environ[_VARIABLE]))

    def variables(self) -> dict[str, str]:
        return {_VARIABLE: json.dumps(attrs.asdict(self))}


class Base(orm.DeclarativeBase):
    pass


class OrderChanged(DomainEvent, name="shop.order.changed"):
    step: int
    is_faulty: bool


class OrderViewed(DomainEvent, name="shop.order.viewed"):
    pass


class CheckoutStarted(DomainEvent, name="shop.checkout.started"):
    timeout_seconds: int


class PaymentReceived(DomainEvent, name="shop.payment.received"):
    pass


class PaymentOverdue(DomainEvent, name="shop.checkout.payment-overdue"):
    pass


EVENTS = (OrderChanged, OrderViewed, CheckoutStarted, PaymentReceived, PaymentOverdue)


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    step: orm.Mapped[int]


class JournalEntry(Base):
    """A handler's call. There is no unique key, so a repeated call leaves two rows."""

    __tablename__ = "journal"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    handler: orm.Mapped[str] = orm.mapped_column(sa.String(20))
    order_id: orm.Mapped[int]
    step: orm.Mapped[int]
