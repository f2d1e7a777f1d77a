"""The service: orders that number their events, and a read model that lists them."""

import json
import os
from typing import Any, Self

import attrs
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import Versioned
from tests.acceptance.faults.durable.worker import async_url
from tests.support.brokers.catalogue import broker
from tests.support.brokers.topics import group_of

READ_MODEL = "report"
BYSTANDER = "mail"

_SETTINGS = {
    "outbox.lease": "15s",
    "outbox.grace": "15s",
    "outbox.store-timeout": "15s",
    "event.local.longest-call": "3s",
}
_VARIABLE = "PRAGMATIC_DDD_FAULTS_SERVICE"


class Base(orm.DeclarativeBase):
    pass


class Changed(DomainEvent, name="rebuild.changed"):
    step: int


class Order(Base, Versioned, AggregateRoot, name="rebuild.order"):
    """Its committed events have the steps from 1 to ``step``."""

    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    step: orm.Mapped[int]

    def change(self, times: int) -> None:
        for _ in range(times):
            self.step += 1
            self.collect_event(Changed(aggregate_id=str(self.id), step=self.step))


# They have no unique key, so an event that is applied twice leaves two rows.
JOURNALS = {
    name: sa.Table(
        name,
        Base.metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("order_id", sa.Integer, nullable=False),
        sa.Column("step", sa.Integer, nullable=False),
    )
    for name in (READ_MODEL, BYSTANDER)
}


@attrs.frozen(kw_only=True)
class Service:
    """The configuration of a process.

    Attributes:
        topic: The topic on RocketMQ, or ``None`` without a broker.
        has_read_model: False in the release that produces the first events.
    """

    database_url: str
    topic: str | None
    is_async: bool
    has_read_model: bool = True

    def variables(self) -> dict[str, str]:
        """Return the environment with which the command line finds this application."""
        return {
            "PRAGMATIC_DDD_APP": f"{__name__}:create_app",
            _VARIABLE: json.dumps(attrs.asdict(self)),
        }

    def synchronous(self) -> Self:
        return attrs.evolve(self, is_async=False)

    def application(self) -> Application[Any]:
        url = sa.make_url(self.database_url)
        # On SQLite, the run's processes can wait for the lock for longer than the driver's 5 s.
        is_sqlite = url.get_backend_name() == "sqlite"
        lease = "10s" if is_sqlite else "4s"
        if is_sqlite:
            url = url.update_query_dict({"timeout": "30"})
        arguments: dict[str, Any] = {}
        if self.topic is not None:
            arguments = {
                "broker": broker("rocketmq").url,
                "topic": self.topic,
                "group": group_of(self.topic),
            }
        app = Application.service(
            "shop",
            create_async_engine(async_url(url)) if self.is_async else sa.create_engine(url),
            metadata=Base.metadata,
            events=[Changed],
            archive=True,
            roles=[],  # a worker passes its own when it starts
            settings=_SETTINGS | {"durable.lease": lease},
            **arguments,
        )
        app.subscriber(BYSTANDER, batch_size=100)(self._handler(JOURNALS[BYSTANDER]))
        if self.has_read_model:
            table = JOURNALS[READ_MODEL]
            app.read_model(READ_MODEL, tables=[table], batch_size=100)(self._handler(table))
        return app

    def _handler(self, table: sa.Table):
        def append(events: list[Changed], session: orm.Session) -> None:
            rows = [{"order_id": int(event.aggregate_id), "step": event.step} for event in events]
            session.execute(table.insert(), rows)

        async def append_async(events: list[Changed], session: AsyncSession) -> None:
            await session.run_sync(lambda inner: append(events, inner))

        return append_async if self.is_async else append


def create_app() -> Application[Any]:
    return Service(**json.loads(os.environ[_VARIABLE])).application()
