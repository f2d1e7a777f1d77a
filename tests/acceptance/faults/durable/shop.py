"""The model: orders that number their events, and a journal of the handlers' calls."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_sqlalchemy import Versioned, durable_tables


class Base(orm.DeclarativeBase):
    pass


class Step(DomainEvent, name="durable.step"):
    """``raised_at`` is a reading of the machine's monotonic clock."""

    step: int
    raised_at: float


class Changed(Step, name="durable.changed"):
    pass


class Invoiced(Step, name="durable.invoiced"):
    """Raised by a handler."""


class Noted(Step, name="durable.noted"):
    """Unknown to the old release."""


class Audited(Step, name="durable.audited"):
    """Unknown to the old release, and on a topic that it does not consume."""


EVENTS = (Changed, Invoiced, Noted, Audited)


class Order(Base, Versioned, AggregateRoot, name="durable.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)


class Invoice(Base, Versioned, AggregateRoot, name="durable.invoice"):
    __tablename__ = "invoices"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)


TABLES = durable_tables(Base.metadata)
# It has no unique key, so an event that is applied twice leaves two rows.
JOURNAL = sa.Table(
    "journal",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("subscriber", sa.String(20), nullable=False),
    sa.Column("order_id", sa.Integer, nullable=False),
    sa.Column("step", sa.Integer, nullable=False),
    sa.Column("age", sa.Double, nullable=False),
)
