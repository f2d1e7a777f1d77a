"""An application with a scoped session, which runs the same tasks on a sync or an async engine."""

import asyncio
import datetime as dt
import inspect

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd_app import Application, Job, Retry, Router, enqueue
from pragmatic_ddd_app.session_arguments import sync_session_of
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.execution.bank import ASYNC_DRIVERS
from tests.adapters.app.shop import column
from tests.support.databases import EVERY_DATABASE

TWICE = Retry(attempts=2, first_delay=dt.timedelta(milliseconds=1))

on_every_database = pytest.mark.parametrize("url", EVERY_DATABASE, indirect=True)
sync_only = pytest.mark.parametrize("mode", ["sync"])


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    text: orm.Mapped[str] = orm.mapped_column(sa.String(50), primary_key=True)


class Write(Job, name="scopes.write"):
    text: str = "note"


class Host:
    def __init__(self, url, mode):
        self.is_async = mode == "async"
        self.observer = sa.create_engine(url, poolclass=sa.NullPool)
        self.router = Router()
        self.session_class = aio.AsyncSession if self.is_async else orm.Session
        if self.is_async:
            backend = url.get_backend_name()
            url = url.set(drivername=f"{backend}+{ASYNC_DRIVERS.get(backend, 'aiomysql')}")
            self.engine = aio.create_async_engine(url)
            factory = aio.async_sessionmaker(self.engine)
            self.scoped = aio.async_scoped_session(factory, asyncio.current_task)
        else:
            self.engine = sa.create_engine(url)
            self.scoped = orm.scoped_session(orm.sessionmaker(self.engine))

    @property
    def session(self):
        return sync_session_of(self.scoped)

    def adapted(self, function):
        """Return a plain function as the engine needs it."""

        async def awaited(*arguments):
            return await greenlet_spawn(function, *arguments)

        awaited.__signature__ = inspect.signature(function)
        return awaited if self.is_async else function

    def task(self, function):
        self.router.subscriber(function.__name__, retry=TWICE)(self.adapted(function))

    def create(self, **options):
        defaults = {"metadata": Base.metadata, "sessions": self.scoped, "routers": [self.router]}
        self.app = Application.service("host", self.engine, **defaults | options)
        return self.app

    def store(self, *texts):
        with orm.Session(getattr(self.engine, "sync_engine", self.engine)) as session:
            for text in texts or ["note"]:
                enqueue(session, Write(text=text))
            session.commit()

    def deliver(self, *texts, **options):
        """Run one job for each text under the tester, and return the dead letters' errors."""
        app = self.create(**options)

        async def deliver_async():
            with OutboxTester(app) as tester:
                await greenlet_spawn(self.store, *texts)
                await tester.advance_async(dt.timedelta(seconds=1), raise_errors=False)
                return [str(letter.error) for letter in tester.dead_letters]

        if self.is_async:
            return self.run(deliver_async())
        with OutboxTester(app) as tester:
            self.store(*texts)
            tester.advance(dt.timedelta(seconds=1), raise_errors=False)
            return [str(letter.error) for letter in tester.dead_letters]

    def work(self, *texts, **options):
        """Run one job for each text in a started application."""
        app = self.create(**options)

        async def work_async():
            async with app.lifespan():
                await greenlet_spawn(self.store, *texts)
                await asyncio.to_thread(app.wait_until_idle, dt.timedelta(minutes=1))

        self.run(work_async())

    def run(self, coroutine):
        async def run_and_disconnect():
            try:
                return await coroutine
            finally:
                if self.is_async:
                    await self.engine.dispose()

        return asyncio.run(run_and_disconnect())

    def notes(self, table="notes"):
        return sorted(column(self.observer, f"SELECT text FROM {table}"))
