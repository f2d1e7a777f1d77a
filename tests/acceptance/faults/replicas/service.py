"""The service: orders that number their events, and a subscriber that lists them."""

import itertools
import logging
import signal
import threading
import time
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import Versioned, durable_tables, outbox_table
from tests.acceptance.faults.durable.worker import async_url, run_until_stopped

_COMMIT_INTERVAL_SECONDS = 0.4
_EVENTS_PER_COMMIT = 4
_BATCH_SIZE = 50  # so that the backlog of a failover drains on a busy machine too


class Base(orm.DeclarativeBase):
    pass


class Changed(DomainEvent, name="replicas.changed"):
    """``raised_at`` is a reading of the machine's monotonic clock."""

    step: int
    raised_at: float


class Order(Base, Versioned, AggregateRoot, name="replicas.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    step: orm.Mapped[int] = orm.mapped_column(default=0)

    def change(self) -> Changed:
        self.step += 1
        event = Changed(aggregate_id=str(self.id), step=self.step, raised_at=time.monotonic())
        self.collect_event(event)
        return event


OUTBOX = outbox_table(Base.metadata)
DELIVERIES = durable_tables(Base.metadata).deliveries
# It has no unique key, so an event that is applied twice leaves two rows.
JOURNAL = sa.Table(
    "journal",
    Base.metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("event_id", sa.String(200), nullable=False),
    sa.Column("order_id", sa.Integer, nullable=False),
    sa.Column("step", sa.Integer, nullable=False),
    sa.Column("raised_at", sa.Double, nullable=False),
    sa.Column("handled_at", sa.Double, nullable=False),
    sa.Column("stream", sa.String(200), nullable=False, default=""),
)


@attrs.frozen(kw_only=True)
class Service:
    """Each public method is the main function of a forked process.

    Timeouts, leases and backoffs keep their defaults, so that the pauses are those of a deployment.
    """

    database_url: str
    broker_url: str
    topic: str
    is_async: bool
    is_partner: bool = False  # a second service, which only publishes to the same topic

    def create_topics(self) -> None:
        self._application(is_async=False).create_topics()

    def work(self, folder: Path, roles: str) -> None:
        """Run a worker until SIGTERM."""
        run_until_stopped(self._application(is_async=self.is_async), folder, roles=roles)

    def write(self, order_ids: range, confirmed: Path) -> None:
        """Change the orders in turn until SIGTERM, and list the events of successful commits."""
        logging.basicConfig(level=logging.INFO, format="%(asctime)s writer %(message)s", force=True)
        is_stopping = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
        app = self._application(is_async=False)
        with app, confirmed.open("a", buffering=1) as file:
            for order_id in itertools.cycle(order_ids):
                if is_stopping.wait(_COMMIT_INTERVAL_SECONDS):
                    return
                try:
                    with app.session() as session, session.begin():
                        order = session.get_one(Order, order_id)
                        events = [order.change() for _ in range(_EVENTS_PER_COMMIT)]
                except (sa.exc.OperationalError, InfrastructureError) as error:
                    print("a commit failed, or its outcome is unknown:", repr(error), flush=True)
                else:
                    file.writelines(f"{event.event_id}\n" for event in events)

    def _application(self, *, is_async: bool) -> Application[Any]:
        url = sa.make_url(self.database_url)
        app = Application.service(
            "partner" if self.is_partner else "shop",
            create_async_engine(async_url(url)) if is_async else sa.create_engine(url),
            metadata=Base.metadata,
            events=[Changed],
            broker=self.broker_url,
            topic=self.topic,
            group=None if self.is_partner else f"{self.topic}-journal",
            roles="write",  # a worker passes its own when it starts
        )
        if not self.is_partner:
            # The writers do not wait for the workers' first start.
            subscribe = app.subscriber(
                "journal", topic=self.topic, start="earliest", batch_size=_BATCH_SIZE
            )
            subscribe(_append_async if is_async else _append)
        return app


def _append(events: list[Changed], session: orm.Session) -> None:
    rows = [
        {
            "event_id": str(event.event_id),
            "order_id": int(event.aggregate_id),
            "step": event.step,
            "raised_at": event.raised_at,
            "handled_at": time.monotonic(),
        }
        for event in events
    ]
    session.execute(JOURNAL.insert(), rows)


async def _append_async(events: list[Changed], session: AsyncSession) -> None:
    await session.run_sync(lambda inner: _append(events, inner))
