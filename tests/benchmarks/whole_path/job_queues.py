"""The same service on procrastinate, PgQueuer and Oban.

All enqueue in the business transaction. They finish a job outside the handler's transaction, so
the handler inserts an inbox row to apply its effect once.
"""

import asyncio
import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import oban
import oban.schema
import pgqueuer
import procrastinate
import sqlalchemy as sa
import uvloop
from sqlalchemy import orm

from tests.benchmarks.whole_path.services import IN_PROGRESS, NOTE, Base, Service, Setup, add_effect

sa.Table("inbox", Base.metadata, sa.Column("id", sa.String(36), primary_key=True))
_DEDUPLICATE = sa.text("INSERT INTO inbox VALUES (:id) ON CONFLICT DO NOTHING")


class Procrastinate(Service):
    """A worker with the default settings. A lock per aggregate keeps the order."""

    concurrency = 1
    pool_size = 4  # psycopg's default

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        dsn = _dsn(setup.url)
        self._writer = procrastinate.App(connector=procrastinate.SyncPsycopgConnector(conninfo=dsn))
        connector = procrastinate.PsycopgConnector(conninfo=dsn, max_size=self.pool_size)
        self._worker = procrastinate.App(connector=connector)

        @self._worker.task(name="handle")
        def handle(body: dict) -> None:
            with self.sessions() as session, session.begin():
                _apply_once(session, body)

    def install(self) -> None:
        super().install()
        self._writer.open()
        self._writer.schema_manager.apply_schema()

    def change_order(self, session: orm.Session, number: int) -> None:
        super().change_order(session, number)
        connection = session.connection().connection.driver_connection
        lock = str(self.order_id(number)) if self.is_ordered else None
        job = self._writer.configure_task("handle", lock=lock, connection=connection)
        job.defer(body=_body(number))

    def start(self) -> None:
        self.on_loop(self._start())

    async def _start(self) -> None:
        await self._worker.open_async()
        work = self._worker.run_worker_async(
            concurrency=self.concurrency, install_signal_handlers=False
        )
        self._task = asyncio.create_task(work)


class ConcurrentProcrastinate(Procrastinate):
    """The same with as many concurrent jobs as Oban has."""

    concurrency = IN_PROGRESS
    pool_size = IN_PROGRESS + 1  # each job can finish while the worker fetches the next

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        # Its tasks run on the loop's executor, which has only six threads on two cores.
        self.loop.set_default_executor(ThreadPoolExecutor(IN_PROGRESS))


class UnorderedProcrastinate(Procrastinate):
    """Without the lock, because a job without a key keeps no order either."""

    is_ordered = False


class PgQueuer(Service):
    """On asyncpg and uvloop. By default, it runs any number of jobs at once, in no order."""

    is_async = True
    is_ordered = False
    new_loop = staticmethod(uvloop.new_event_loop)

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._queries: dict[asyncpg.Connection, pgqueuer.Queries] = {}

    def install(self) -> None:
        super().install()
        self.on_loop(self._install())

    def start(self) -> None:
        self.on_loop(self._start())

    def commit(self, number: int) -> None:
        self.on_loop(self._commit(number))

    async def _install(self) -> None:
        connection = await asyncpg.connect(_dsn(self.setup.url))
        await pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection)).install()
        await connection.close()

    async def _start(self) -> None:
        connection = await asyncpg.connect(_dsn(self.setup.url))
        worker = pgqueuer.PgQueuer(pgqueuer.AsyncpgDriver(connection))

        @worker.entrypoint("handle")
        async def handle(job: pgqueuer.Job) -> None:
            async with self.sessions() as session, session.begin():
                await session.run_sync(_apply_once, json.loads(job.payload))

        self._task = asyncio.create_task(worker.run())

    async def _commit(self, number: int) -> None:
        async with self.sessions() as session, session.begin():
            await session.run_sync(self.change_order, number)
            pooled = await (await session.connection()).get_raw_connection()
            connection = pooled.driver_connection
            assert connection.is_in_transaction()
            if connection not in self._queries:
                self._queries[connection] = pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))
            await self._queries[connection].enqueue("handle", json.dumps(_body(number)).encode())


class Oban(Service):
    """On async psycopg and uvloop. Like PgQueuer, it runs jobs concurrently and in no order."""

    is_async = True
    async_driver = "psycopg"
    is_ordered = False
    new_loop = staticmethod(uvloop.new_event_loop)

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        sessions = self.sessions

        @oban.worker()
        class AddEffect:
            async def process(self, job: oban.Job) -> None:
                async with sessions() as session, session.begin():
                    await session.run_sync(_apply_once, job.args)

        self._job_class = AddEffect
        self.on_loop(self._connect())

    def install(self) -> None:
        super().install()
        self.on_loop(oban.schema.install(self._pool))

    def start(self) -> None:
        self.on_loop(self._oban.start())

    def commit(self, number: int) -> None:
        self.on_loop(self._commit(number))

    async def _connect(self) -> None:
        self._pool = await oban.Oban.create_pool(_dsn(self.setup.url))
        self._oban = oban.Oban(pool=self._pool, queues={"default": IN_PROGRESS})

    async def _commit(self, number: int) -> None:
        async with self.sessions() as session, session.begin():
            await session.run_sync(self.change_order, number)
            await self._oban.enqueue(self._job_class.new(_body(number)), conn=session)


def _apply_once(session: orm.Session, body: dict) -> None:
    if session.connection().execute(_DEDUPLICATE, {"id": body["id"]}).rowcount:
        add_effect(session, body["number"])


def _body(number: int) -> dict:
    return {"id": str(uuid.uuid4()), "number": number, "note": NOTE}


def _dsn(url: sa.URL) -> str:
    return url.set(drivername="postgresql").render_as_string(hide_password=False)
