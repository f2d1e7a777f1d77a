"""A small service, with a driver that runs the same commands on a sync or an async engine."""

import asyncio

import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    AsyncUnitOfWork,
    DomainEvent,
    Versioned,
    invariant,
)
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await
from tests.adapters.app.shop import column
from tests.support.databases import EVERY_DATABASE

ASYNC_DRIVERS = {"sqlite": "aiosqlite", "postgresql": "asyncpg"}

on_every_database = pytest.mark.parametrize("url", EVERY_DATABASE, indirect=True)
on_servers = pytest.mark.parametrize("url", EVERY_DATABASE[1:], indirect=True)
sync_only = pytest.mark.parametrize("mode", ["sync"])
async_only = pytest.mark.parametrize("mode", ["async"])


class Deposited(DomainEvent, name="execute.deposited"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entries"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    account_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("accounts.id"))


class Account(Base, Versioned, AggregateRoot, name="execute.account"):
    __tablename__ = "accounts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    balance: orm.Mapped[int] = orm.mapped_column(default=0)
    entries: orm.Mapped[list[Entry]] = orm.relationship(cascade="all, delete-orphan")

    @invariant("overdrawn")
    def is_covered(self):
        return self.balance >= 0

    def deposit(self, amount=1):
        self.balance += amount
        self.collect_event(Deposited(aggregate_id=self.id))
        return self


class Card(Base, Versioned, AggregateRoot, name="execute.card"):
    """It has no invariant, so it can be written in bulk."""

    __tablename__ = "cards"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def deposit(account_id, work: IUnitOfWork):
    return work.get(Account, account_id).deposit()


async def deposit_async(account_id, work: AsyncUnitOfWork):
    return (await work.get(Account, account_id)).deposit()


class Bank:
    def __init__(self, url, mode, **options):
        self.is_async = mode == "async"
        self.observer = sa.create_engine(url, poolclass=sa.NullPool)
        if self.is_async:
            backend = url.get_backend_name()
            url = url.set(drivername=f"{backend}+{ASYNC_DRIVERS.get(backend, 'aiomysql')}")
        create = create_async_engine if self.is_async else sa.create_engine
        self.container = punq.Container()
        self.app = Application.service(
            "bank",
            create(url, poolclass=sa.NullPool),
            metadata=Base.metadata,
            events=[Deposited],
            container=self.container,
            **options,
        )

    def adapted(self, function):
        """Return a function of a value and a sync unit of work as the engine needs it."""

        def plain(value, work: IUnitOfWork):
            return function(value, work)

        async def awaited(value, work: AsyncUnitOfWork):
            return await work.session.run_sync(lambda _: function(value, work._work))

        return awaited if self.is_async else plain

    def execute(self, function, command=1, **options):
        result = self.app.execute(self.adapted(function), command, **options)
        if not self.is_async:
            return result
        return await_only(result) if can_await() else asyncio.run(result)

    def stored(self):
        """Return the balances, and the number of events."""
        balances = column(self.observer, "SELECT balance FROM accounts ORDER BY id")
        return balances, len(column(self.observer, "SELECT 1 FROM outbox_message"))
