"""A handler's session protects an aggregate as a unit of work does."""

import asyncio
import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Retry, Versioned, commands_in
from tests.support.durable.service import rows

PATIENCE = dt.timedelta(seconds=30)


class Opened(DomainEvent, name="tab.opened"):
    pass


class Recounted(DomainEvent, name="tab.recounted"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Drink(Base):
    __tablename__ = "drinks"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    tab_id = orm.mapped_column(sa.ForeignKey("tabs.id"))
    prices = orm.mapped_column(sa.JSON)


class Tab(Base, Versioned, AggregateRoot, name="tab"):
    __tablename__ = "tabs"
    id = orm.mapped_column(sa.String(10), primary_key=True)
    guest = orm.mapped_column(sa.String(10))
    total = orm.mapped_column(sa.Integer)
    drinks = orm.relationship(Drink, cascade="all, delete-orphan", lazy="selectin")

    def refill(self):
        self.drinks[0].prices.append(2)

    def trigger_data_sync_hook(self):
        self.total = sum(sum(drink.prices) for drink in self.drinks)
        self.collect_event(Recounted(aggregate_id=self.id))


@pytest.fixture(autouse=True)
def tables(database):
    Base.metadata.create_all(database)
    yield
    Base.metadata.drop_all(database)


def an_app(engine):
    return Application.service("shop", engine, metadata=sa.MetaData(), events=[Opened, Recounted])


def open_tab(session, tab_id="t"):
    tab = Tab(id=tab_id, drinks=[Drink(prices=[1])])
    tab.collect_event(Opened(aggregate_id=tab_id))
    session.add(tab)
    session.commit()


def run(app, handler, tab_ids=("t",), **options):
    app.subscriber("bar", **options)(handler)
    with app, app.session() as session:
        for tab_id in tab_ids:
            open_tab(session, tab_id)
        assert app.wait_until_idle(PATIENCE)


def outcome(database):
    """Return the tab's version and total, and how many events of its hook are stored."""
    events = "SELECT count(*) FROM outbox_message WHERE event_type = 'tab.recounted'"
    return rows(database, f"SELECT version, total, ({events} AND aggregate_id = 't') FROM tabs")[0]


@pytest.mark.parametrize("allow_commit", [False, True])
def test_a_subscriber_receives_the_hooks_event_for_its_own_change_of_a_child(
    new_engine, database, allow_commit
):
    def add_second_drink(event: Recounted, session: orm.Session):
        received.append(event.aggregate_id)
        if received.count(event.aggregate_id) == 1:
            session.add(Drink(tab_id=event.aggregate_id, prices=[2]))
        if allow_commit:
            session.commit()

    received = []
    run(an_app(new_engine()), add_second_drink, tab_ids=("t", "u"), allow_commit=allow_commit)

    assert outcome(database) == (2, 3, 2)
    assert sorted(received) == ["t", "t", "u", "u"]


def with_a_unit_of_work(event: Opened, work: IUnitOfWork):
    work.get(Tab, "t").refill()


def with_a_command(event: Opened, session: orm.Session):
    commands_in(session).execute(lambda work: work.get(Tab, "t"), Tab.refill)


def with_a_change_of_the_root(event: Opened, session: orm.Session):
    tab = session.get(Tab, "t")
    tab.refill()
    tab.guest = "Ann"


def through_the_collection(event: Opened, session: orm.Session):
    session.get(Tab, "t").drinks.append(Drink(prices=[2]))


@pytest.mark.parametrize(
    "handler",
    [with_a_unit_of_work, with_a_command, with_a_change_of_the_root, through_the_collection],
)
def test_the_hooks_event_is_stored(new_engine, database, handler):
    run(an_app(new_engine()), handler)
    assert outcome(database) == (2, 3, 2)


def refill_in_list(session):
    session.get(Tab, "t").refill()


def refill_without_the_tab(session):
    session.scalars(sa.select(Drink)).one().prices.append(2)


@pytest.mark.parametrize("refill", [refill_in_list, refill_without_the_tab])
def test_a_plain_session_calls_the_hook_after_a_change_of_a_child(new_engine, database, refill):
    app = an_app(new_engine())
    with app.session() as session:
        open_tab(session)
    with app.session() as session, session.begin():
        refill(session)
    assert outcome(database) == (2, 3, 2)


def test_an_async_session_advances_the_root(database):
    async def refill(event: Opened, session: AsyncSession):
        (await session.get(Tab, "t")).refill()

    async def serve():
        engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
        app = an_app(engine)
        app.subscriber("bar")(refill)
        async with app, app.session() as session:
            await session.run_sync(open_tab)
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)
        await engine.dispose()

    asyncio.run(serve())
    assert outcome(database) == (2, 3, 2)


@pytest.mark.service("postgresql")
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_a_concurrent_change_of_a_child_is_not_overwritten(new_engine, database):
    app = an_app(new_engine())
    other_process = Application.service(
        "shop", new_engine(), metadata=sa.MetaData(), events=[Recounted], roles=[]
    )

    def refill_concurrently():
        with other_process.unit_of_work() as work:
            work.get(Tab, "t").refill()
            work.commit()

    def refill(event: Opened, session: orm.Session):
        tab = session.get(Tab, "t")
        if tab.version == 1:
            with ThreadPoolExecutor() as threads:
                threads.submit(refill_concurrently).result()
        tab.refill()

    app.subscriber("bar", retry=Retry(first_delay=dt.timedelta(milliseconds=10)))(refill)
    with app, app.session() as session:
        open_tab(session)
        app.wait_until_handled(app.committed_events(session)[:1], "bar", timeout=PATIENCE)
    assert rows(database, "SELECT prices FROM drinks") == [([1, 2, 2],)]
