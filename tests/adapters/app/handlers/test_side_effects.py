"""Warnings about separate commits, and about broadcasts under several names."""

import asyncio
import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.broadcast import BroadcastSubscriber
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    AsyncCommandExecutor,
    DomainEvent,
    Job,
    Versioned,
    commands_in,
    enqueue,
)
from pragmatic_ddd_pytest import OutboxTester

PATIENCE = dt.timedelta(seconds=60)


class Base(orm.DeclarativeBase):
    pass


class Bonus(Base, Versioned, AggregateRoot, name="bank.bonus"):
    __tablename__ = "bonuses"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Paid(DomainEvent, name="bank.paid"):
    pass


class Cancelled(DomainEvent, name="bank.cancelled"):
    pass


class Grant(Job, name="bank.grant"):
    pass


def new_app(engine):
    return Application.service(
        "shop", engine, metadata=Base.metadata, events=[Paid, Cancelled, Grant]
    )


@pytest.fixture
def app(tmp_path):
    app = new_app(sa.create_engine(f"sqlite:///{tmp_path}/bank.db", poolclass=sa.NullPool))
    Base.metadata.create_all(app.engine)
    return app


@pytest.mark.parametrize("is_tested", [False, True])
def test_a_separate_command_is_reported_once(app, is_tested, caplog):
    @app.subscriber("bonus")
    def grant(job: Grant):
        CommandExecutor(app.unit_of_work).execute(Bonus())

    with OutboxTester(app) if is_tested else contextlib.nullcontext(), app:
        for _ in range(2):
            with app.unit_of_work() as work:
                enqueue(work, Grant())
                work.commit()
            assert app.wait_until_idle(PATIENCE)

    assert caplog.text.count("'bonus' has committed app.unit_of_work()") == 1


@pytest.mark.parametrize("is_tested", [False, True])
def test_a_separate_async_command_is_reported(app, is_tested, caplog):
    url = app.engine.url.set(drivername="sqlite+aiosqlite")
    app = new_app(create_async_engine(url, poolclass=sa.NullPool))
    granted = asyncio.Event()

    @app.subscriber("bonus")
    async def grant(job: Grant):
        await AsyncCommandExecutor(app.unit_of_work).execute(Bonus())
        granted.set()

    async def run():
        if is_tested:
            with OutboxTester(app) as tester:
                await tester.deliver_async(Grant())
            return
        async with app:
            async with app.session() as session, session.begin():
                enqueue(session, Grant())
            await asyncio.wait_for(granted.wait(), PATIENCE.total_seconds())

    asyncio.run(run())

    assert caplog.text.count("separate transaction") == 1


@pytest.mark.parametrize("action", ["job", "sql", "read", "rollback", "joined", "on purpose"])
def test_only_a_committed_change_is_reported(app, action, caplog):
    app.subscriber("grant", event_type=Grant)(lambda job: None)

    @app.subscriber("bonus")
    def grant(event: Paid, session: orm.Session):
        if action == "joined":
            commands_in(session).execute(Bonus())
        elif action == "on purpose":
            with app.session() as own, own.begin():
                commands_in(own).execute(Bonus())
        with app.unit_of_work() as work:
            work.session.scalar(sa.select(Bonus))
            if action == "rollback":
                commands_in(work).execute(Bonus())
                work.rollback()
                return
            if action == "job":
                enqueue(work, Grant())
            elif action == "sql":
                work.session.execute(sa.text("insert into bonuses (id) values (1)"))
            work.commit()

    with app.engine.begin() as connection, OutboxTester(app, connection=connection) as tester:
        tester.deliver(Paid(aggregate_id=1))

    assert len(caplog.records) == (action in ("job", "sql"))


def declare_broadcasts(app, senders, *, by_hand=False, ordered=True):
    for name, event_type, topic in [("paid", Paid, "public"), *senders]:
        broadcast = BroadcastSubscriber(
            messenger=app.messenger,
            topic=topic,
            message_type=event_type.event_type,
            aggregate_type="bank.order",
            payload=lambda event: {},
        )
        handler = (lambda event, send=broadcast: send(event)) if by_hand else broadcast
        app.subscriber(name, event_type=event_type, ordered=ordered)(handler)


@pytest.mark.parametrize(
    ("second", "warnings"),
    [
        (("cancelled", Cancelled, "public"), 1),
        (("paid", Cancelled, "public"), 0),
        (("cancelled", Cancelled, "other"), 0),
        (("paid-v2", Paid, "public"), 0),
    ],
)
def test_handlers_that_send_from_different_queues_are_reported(app, second, warnings, caplog):
    declare_broadcasts(app, [second], by_hand=True)

    with OutboxTester(app) as tester:
        for _ in range(2):
            tester.deliver(Paid(aggregate_id=1), Cancelled(aggregate_id=1))

    assert caplog.text.count("overtake") == warnings


def test_declared_broadcasts_in_different_queues_are_rejected(app):
    declare_broadcasts(app, [("cancelled", Cancelled, "public")])
    problem = "'cancelled' and 'paid' broadcast bank.order"

    with pytest.raises(ConfigurationError, match=problem):
        app.start()
    with OutboxTester(app) as tester, pytest.raises(ConfigurationError, match=problem):
        tester.deliver()
    assert [found.severity for found in app.diagnose() if problem in found.problem] == ["error"]


def test_unordered_broadcasts_may_have_several_names(app):
    declare_broadcasts(app, [("cancelled", Cancelled, "public")], ordered=False)

    with app:
        assert "overtake" not in str(app.diagnose())
