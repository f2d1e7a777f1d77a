"""A service under traffic survives a password rotation and an outage of its token service."""

import asyncio
import contextlib
import logging
import secrets
from collections import Counter

import asyncpg
import attrs
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.background.backoff import Backoff
from pragmatic_ddd.application.durable import failure_policy
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_app import Retry
from tests.services.disposable import disposable
from tests.support.durable.service import (
    MILLISECOND,
    Base,
    Note,
    Step,
    an_app,
    notes,
    record,
    rows,
    states,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("postgresql")

POLLING = {"outbox.poll-interval": "50ms", "durable.poll-interval": "50ms"}
AGGREGATES = "abc"


class TokenError(Exception):
    """Cloud clients derive their errors from ``Exception``."""


@attrs.define
class TokenService:
    """Rotates the password of the service's user, and hands out a token for it."""

    admin: sa.Engine
    token: str = ""
    is_down: bool = False
    requests: int = 0

    def get(self):
        self.requests += 1
        if self.is_down:
            raise TokenError("503 from the token service")
        return self.token

    def change_password(self):
        password = secrets.token_hex(8)
        with self.admin.connect() as connection:
            connection.exec_driver_sql(f"ALTER ROLE shop PASSWORD '{password}'")
        return password

    def end_sessions(self):
        query = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'"
        eventually(lambda: not rows(self.admin, query))


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    """A private server, because the shared one accepts any password."""
    folder = tmp_path_factory.mktemp("credentials") / "server"
    with disposable("postgresql-cdc", folder) as server:
        rules = "host all postgres all trust\nhost all shop all password\n"
        (folder / "data/pg_hba.conf").write_text(rules)
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        engine = sa.create_engine(url, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql("CREATE ROLE shop LOGIN SUPERUSER")
            connection.exec_driver_sql("SELECT pg_reload_conf()")
        yield engine
        engine.dispose()


@pytest.fixture
def tokens(admin, monkeypatch):
    backoff = Backoff(base=20 * MILLISECOND, cap=50 * MILLISECOND)
    monkeypatch.setattr(failure_policy, "WAIT_BACKOFF", backoff)
    an_app(sa.create_engine("sqlite://"))  # adds the tables
    Base.metadata.drop_all(admin)
    Base.metadata.create_all(admin)
    service = TokenService(admin)
    service.token = service.change_password()
    return service


def engine_with(hook, tokens):
    url = tokens.admin.url.set(username="shop")
    dsn = url.set(drivername="postgresql").render_as_string()

    async def connect():
        return await asyncpg.connect(dsn, password=tokens.get())

    def set_password(_dialect, _record, _arguments, parameters):
        parameters["password"] = tokens.get()

    if hook == "creator":
        return sa.create_engine(url, creator=lambda: psycopg.connect(dsn, password=tokens.get()))
    if hook == "async_creator":
        return create_async_engine("postgresql+asyncpg://", async_creator=connect)
    if hook == "do_connect":
        engine = sa.create_engine(url)
    else:
        engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
    sa.event.listen(getattr(engine, "sync_engine", engine), "do_connect", set_password)
    return engine


@attrs.define
class Shop:
    """Counts the side effects of a subscriber with a session, and of one without."""

    engine: object
    mails: Counter = attrs.Factory(Counter)
    calls: Counter = attrs.Factory(Counter)
    old_pools: list = attrs.Factory(list)
    on_call: object = None
    app: object = attrs.field(init=False)

    def __attrs_post_init__(self):
        self.app = an_app(self.engine, POLLING)
        once = Retry(attempts=1)

        def mail(event: Step, session: orm.Session):
            self.mails[event.label] += 1
            session.add(Note(label=event.label))

        async def mail_async(event: Step, session: AsyncSession):
            mail(event, session)

        def call(event: Step):
            self.calls[event.label] += 1
            if event.label == "z1":
                self.on_call()

        self.app.subscriber("mail", retry=once)(mail_async if self.is_async else mail)
        self.app.subscriber("call", retry=once)(call)

    @property
    def is_async(self):
        return self.engine.dialect.is_async

    @contextlib.asynccontextmanager
    async def running(self):
        try:
            async with self.app:
                yield
        finally:  # a connection left open would fail a later test
            await self.empty_pool()
            for pool in self.old_pools:  # a connection that was in use has returned to it
                await greenlet_spawn(pool.dispose)

    async def empty_pool(self):
        self.old_pools.append(self.engine.pool)
        if self.is_async:
            await self.engine.dispose()
        else:
            self.engine.dispose()

    async def place(self, labels):
        def command(session: orm.Session):
            record(self.app, session, labels)

        async def command_async(session: AsyncSession):
            record(self.app, session.sync_session, labels)

        if self.is_async:
            await self.app.execute(command_async)
        else:
            self.app.execute(command)


async def until(condition, describe=None):
    # If a session ends while a claim commits, those events wait for their lease to expire.
    await asyncio.to_thread(eventually, condition, describe, seconds=50)


@pytest.mark.parametrize(
    "hook",
    [
        "do_connect",
        "async_creator",
        pytest.param("creator", marks=pytest.mark.slow),
        pytest.param("async do_connect", marks=pytest.mark.slow),
    ],
)
def test_no_outage_keeps_repeating_side_effects(hook, tokens, admin, caplog):
    caplog.set_level(logging.INFO, "pragmatic_ddd")
    shop = Shop(engine_with(hook, tokens))
    # Its password stays valid, so events keep arriving during the outages.
    writer_engine = sa.create_engine(admin.url, poolclass=sa.NullPool)
    writer = an_app(writer_engine)
    labels = []

    def next_labels():
        new = [f"{aggregate}{len(labels):02}" for aggregate in AGGREGATES]
        labels.extend(new)
        return " ".join(new)

    def write(new_labels):
        with writer.session() as session, session.begin():
            record(writer, session, new_labels)

    async def until_all_are_handled():
        await until(
            lambda: states(admin) == [("DONE", 0)] * 2 * len(labels),
            lambda: rows(admin, "SELECT * FROM durable_delivery WHERE status <> 'DONE'"),
        )

    async def rotate_the_password():
        """The library's own connections stay open, and the token is stale for a while."""
        password = tokens.change_password()
        await shop.empty_pool()
        with pytest.raises(OutboxStoreError, match="password authentication failed"):
            await shop.place("x1")
        write(next_labels())
        retried = "SELECT 1 FROM durable_delivery WHERE last_error LIKE '%authentication failed%'"
        await until(lambda: len(rows(admin, retried)) == len(AGGREGATES))
        requests = tokens.requests
        await until(lambda: tokens.requests > requests + 5 * len(AGGREGATES))
        tokens.token = password

    async def interrupt_the_token_service():
        """It fails, and all sessions end, before the success of a handler is recorded."""

        def fail():
            tokens.is_down = True
            tokens.end_sessions()

        shop.on_call = fail
        labels.append("z1")
        # The rotation also logs this, if the library needed another connection at that time.
        earlier_length = len(caplog.text)
        write(f"z1 {next_labels()}")
        await until(lambda: "'call' will record its result later" in caplog.text[earlier_length:])
        await shop.empty_pool()
        with pytest.raises(TokenError) as caught:
            await shop.place("x2")
        assert isinstance(caught.value, OutboxStoreError)
        write(next_labels())
        await until(lambda: "TokenError: 503" in caplog.text)
        tokens.is_down = False

    async def run():
        async with shop.running():
            for disturb in (rotate_the_password, interrupt_the_token_service):
                await shop.place(next_labels())
                await until_all_are_handled()
                shop.mails.clear()
                await disturb()
                await until_all_are_handled()
                # A call can lose its connection, and the next one can fail to connect.
                most = 2 if disturb is rotate_the_password else 3
                assert max(shop.mails.values()) <= most, shop.mails
            await until(lambda: shop.app.health_response("/readyz")[1] == 200)

    asyncio.run(run())

    assert shop.calls == Counter(labels)
    for aggregate in AGGREGATES:
        assert notes(admin, aggregate) == [label for label in labels if label[0] == aggregate]
    assert "unexpected error" not in caplog.text
