"""The application under test: orders that number their events, a job for each, and journals."""

import json
import os
import time
from collections.abc import Mapping
from typing import Self

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, Job
from pragmatic_ddd_app import Application, Router, enqueue
from pragmatic_ddd_sqlalchemy import Versioned, inbox_table
from tests.support import servers

_VARIABLE = "CDC_SHOP"


class Base(orm.DeclarativeBase):
    pass


class OrderChanged(DomainEvent, name="cdc.order.changed"):
    """About 350 bytes of JSON. ``raised_at`` is a reading of the machine's monotonic clock."""

    step: int
    raised_at: float
    note: str = "Bitte beim Nachbarn abgeben, 谢谢. " * 3


class Notify(Job, name="cdc.notify"):
    """A local job, whose key is the order's id."""

    step: int
    raised_at: float


class Order(Base, Versioned, AggregateRoot, name="cdc.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(60), primary_key=True)
    steps: orm.Mapped[int]

    def change(self) -> None:
        self.steps += 1
        self.collect_event(
            OrderChanged(aggregate_id=self.id, step=self.steps, raised_at=time.monotonic())
        )

    def change_and_notify(self, session: orm.Session) -> None:
        self.change()
        enqueue(session, Notify(aggregate_id=self.id, step=self.steps, raised_at=time.monotonic()))


INBOX = inbox_table(Base.metadata)
# It has no unique key, so an event that is applied twice leaves two rows.
JOURNAL = sa.Table(
    "journal",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("order_id", sa.String(60), nullable=False),
    sa.Column("step", sa.Integer, nullable=False),
)
# What the shop's own subscribers have handled. ``delay`` is the time since it was raised.
OWN_JOURNAL = sa.Table(
    "own_journal",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("event_type", sa.String(60), nullable=False),
    sa.Column("order_id", sa.String(60), nullable=False),
    sa.Column("step", sa.Integer, nullable=False),
    sa.Column("delay", sa.Float, nullable=False),
)


def _own_subscribers() -> Router:
    router = Router()

    @router.subscriber("own-journal")
    def record(event: OrderChanged | Notify, session: orm.Session) -> None:
        row = {
            "event_type": event.event_type,
            "order_id": event.aggregate_id,
            "step": event.step,
            "delay": time.monotonic() - event.raised_at,
        }
        session.execute(OWN_JOURNAL.insert(), row)

    return router


@attrs.frozen(kw_only=True)
class Shop:
    """The configuration of one process.

    Attributes:
        name: The name of the topic and the connector, and a part of all other names on Kafka.
        database: A SQLAlchemy URL.
        settings: The application's settings.
        has_subscribers: Whether it subscribes to its own events and jobs.
    """

    name: str
    database: str
    settings: Mapping[str, str] = attrs.field(factory=dict)
    has_subscribers: bool = False

    @property
    def group(self) -> str:
        """The group of the other service, which consumes the topic."""
        return f"{self.name}-journal"

    def with_settings(self, settings: Mapping[str, str]) -> Self:
        return attrs.evolve(self, settings={**self.settings, **settings})

    def in_mode(self, mode: str) -> Self:
        return self.with_settings({"outbox.mode": mode})

    def application(self) -> Application[sa.Engine]:
        """Return an application with a new engine, and without roles."""
        return Application.service(
            "shop",
            sa.create_engine(self.database),
            metadata=Base.metadata,
            events=[OrderChanged],
            broker=f"kafka://{servers.kafka_bootstrap()}",
            topic=self.name,
            group=f"{self.name}-shop",
            routers=[_own_subscribers()] if self.has_subscribers else [],
            roles=[],
            settings={"cdc.name": self.name, **self.settings},
        )

    def variables(self) -> dict[str, str]:
        """Return the environment variables that ``from_environment`` reads."""
        return {_VARIABLE: json.dumps(attrs.asdict(self))}


def from_environment() -> Application[sa.Engine]:
    """Return the application for the command line's ``--app``."""
    return Shop(**json.loads(os.environ[_VARIABLE])).application()
