"""Read models under the ``outbox_tester`` fixture."""

import asyncio
import contextlib
import datetime as dt
import itertools

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import Application, RetryLater
from pragmatic_ddd_sqlalchemy.durable.tables import read_model_table
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.durable.service import Echo, Step, publish, record

METADATA = sa.MetaData()
LINES = sa.Table(
    "report_lines",
    METADATA,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("label", sa.String(40)),
    sa.Column("amount", sa.Double),
)
read_model_table(METADATA)  # the tests declare their read models after create_all
LABELS = sa.select(LINES.c.label).order_by(LINES.c.id)


def an_app(engine):
    return Application.service("shop", engine, metadata=METADATA, events=[Step, Echo], archive=True)


@pytest.fixture
def app(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if name := getattr(request, "param", None):
            engine = sa.create_engine(stack.enter_context(own_database(name, tmp_path)))
        else:
            engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
        stack.callback(engine.dispose)
        app = an_app(engine)
        METADATA.create_all(engine)
        yield app


@pytest.fixture
def outbox(request, app, outbox_tester):
    with contextlib.ExitStack() as stack:
        tester = stack.enter_context(contextlib.closing(outbox_tester(app)))
        if getattr(request, "param", None) == "rollback":
            connection = stack.enter_context(app.engine.connect())
            connection.begin()
            tester.join(connection)
        yield tester


def add_line(event: Step, session: Session):
    session.execute(LINES.insert().values(label=event.label))


def labels(app):
    with app.session() as session:
        return list(session.scalars(LABELS))


@pytest.mark.parametrize("app", EVERY_DATABASE, indirect=True)
@pytest.mark.parametrize(
    "outbox", ["commit", pytest.param("rollback", marks=pytest.mark.slow)], indirect=True
)
def test_the_check_leaves_the_tables_and_other_subscribers_alone(app, outbox):
    mailed = []
    app.read_model("report", tables=[LINES])(add_line)
    app.subscriber("mail", event_type=Step)(mailed.append)
    with app.session() as session, session.begin():
        session.execute(LINES.insert().values(label="old"))
        record(app, session, "a1")
    app.wait_until_handled(app.committed_events(session), "report")
    publish(app, "b1")

    outbox.assert_order_independent("report", ignore=["report_lines.id"])
    with pytest.raises(AssertionError, match="ignore="):
        outbox.assert_order_independent("report")

    publish(app, "a2")
    outbox.deliver(duplicates=True)
    assert labels(app) == ["old", "a1", "b1", "a2"]
    assert len(mailed) == 3


@pytest.mark.parametrize("outbox", ["rollback"], indirect=True)
def test_a_failure_shows_the_order_and_the_differing_rows(app, outbox):
    @app.read_model("report", tables=[LINES])
    def count_earlier(event: Step, session: Session):
        earlier = len(session.scalars(LABELS).all()) if event.label == "b1" else None
        session.execute(LINES.insert().values(label=event.label, amount=earlier))

    publish(app, "a1 a2")
    outbox.deliver()
    publish(app, "b1")
    with pytest.raises(AssertionError) as raised:
        outbox.assert_order_independent("report", ignore=["id"])
    assert str(raised.value).splitlines()[2:-1] == [
        "  #3 Step of order 'b'",
        "  #1 Step of order 'a'",
        "  #2 Step of order 'a'",
        "Rows in the test's order (-) and in this order (+):",
        "  - report_lines(label='b1', amount=2.0)",
        "  + report_lines(label='b1', amount=0.0)",
    ]
    assert labels(app) == ["a1", "a2", "b1"]


def test_aggregates_are_interleaved_but_keep_their_own_order(app, outbox):
    orders = set()

    @app.read_model("report", tables=[LINES], batch_size=10)
    def add_lines(events: list[Step], session: Session):
        for event in events:
            add_line(event, session)
        if len(seen := session.scalars(LABELS).all()) == 3:
            orders.add(" ".join(seen))

    publish(app, "a1 a2 b1")
    outbox.assert_order_independent("report", ignore=["id"])
    assert orders == {"a1 a2 b1", "a1 b1 a2", "b1 a1 a2"}


@pytest.mark.parametrize(
    ("error", "needed", "message"),
    [
        (KeyError("a1"), "a1", "at Step of order 'b': KeyError"),
        (RetryLater(dt.timedelta(minutes=1)), "a1", None),
        (RetryLater(dt.timedelta(minutes=1)), "never", "RetryLater"),
    ],
)
def test_a_handler_may_wait_for_another_aggregate_but_not_fail(app, outbox, error, needed, message):
    @app.read_model("report", tables=[LINES])
    def join(event: Step, session: Session):
        if event.label == "b1" and needed not in session.scalars(LABELS).all():
            raise error
        add_line(event, session)

    publish(app, "a1")
    outbox.deliver()
    publish(app, "b1")
    with pytest.raises(AssertionError, match=message) if message else contextlib.nullcontext():
        outbox.assert_order_independent("report", ignore=["id"])
    assert outbox.dead_letters == []


def test_generated_values_are_reported_and_rounding_errors_are_not(app, outbox):
    calls = itertools.count()

    @app.read_model("report", tables=[LINES])
    def add_up(event: Step, session: Session):
        total = (session.scalar(sa.select(LINES.c.amount)) or 0) + float(event.label[1:])
        session.execute(LINES.delete())
        session.execute(LINES.insert().values(id=1, label=str(next(calls)), amount=total))

    publish(app, "a0.1 a0.2 b0.3 b0.6")
    outbox.assert_order_independent("report", ignore=["label"])
    with pytest.raises(AssertionError, match="even in the same order"):
        outbox.assert_order_independent("report")


def test_a_check_that_could_not_fail_is_rejected(app, outbox):
    app.read_model("report", tables=[LINES])(add_line)
    app.subscriber("mail", event_type=Step)([].append)
    publish(app, "a1 a2")
    publish(app, "b1", Echo)
    with pytest.raises(ValueError, match="two aggregates"):
        outbox.assert_order_independent("report")
    with pytest.raises(ValueError, match="ignore must list"):
        outbox.assert_order_independent("report", ignore=["lable"])
    with pytest.raises(SubscriptionError, match="no read model 'mail'; it has report"):
        outbox.assert_order_independent("mail")


def test_a_read_model_cannot_raise_events_in_a_test_either(app, outbox):
    @app.read_model("report", tables=[LINES])
    def echo(event: Step, session: Session):
        record(app, session, event.label, Echo)

    publish(app, "a1")
    with pytest.raises(SubscriptionError, match="a read model cannot"):
        outbox.deliver()


@pytest.mark.parametrize(
    ("app", "driver"),
    [
        ("sqlite", "sqlite+aiosqlite"),
        pytest.param(
            "postgresql",
            "postgresql+asyncpg",
            marks=[pytest.mark.service("postgresql"), pytest.mark.slow],
        ),
    ],
    indirect=["app"],
)
def test_an_async_read_model_is_checked(app, driver, outbox_tester):
    async_app = an_app(create_async_engine(app.engine.url.set(drivername=driver)))
    outbox = outbox_tester(async_app)

    @async_app.read_model("report", tables=[LINES])
    async def keep_last(event: Step, session: AsyncSession):
        await session.execute(LINES.delete())
        await session.execute(LINES.insert().values(id=1, label=event.label))

    async def main():
        async with async_app.lifespan(), async_app.session() as session:
            record(async_app, session, "a1 b1")
            await session.commit()
            await outbox.assert_order_independent_async("report")

    with pytest.raises(AssertionError, match="depends on the order"):
        asyncio.run(main())
    outbox.assert_order_independent("report", ignore=["label"])
