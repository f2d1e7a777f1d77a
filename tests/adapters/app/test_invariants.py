"""An invariant holds at every commit that changes the root or a child."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.errors import BrokenRuleAggregateError, UnitOfWorkError
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    AsyncCommandExecutor,
    DomainEvent,
    Repository,
    Retry,
    Saga,
    Versioned,
    commands_in,
    invariant,
    starts_with,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyTransactionOperations
from tests.adapters.app import test_unmapped_aggregates as unmapped
from tests.adapters.app.shop import column
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.waiting import eventually

ASYNC_DRIVERS = {
    "sqlite": "aiosqlite",
    "postgresql": "asyncpg",
    "mysql": "aiomysql",
    "mariadb": "aiomysql",
}


class Loaded(DomainEvent, name="van.loaded"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    parcel_id = orm.mapped_column(sa.ForeignKey("parcels.id"))
    weights = orm.mapped_column(sa.JSON)


class Parcel(Base):
    __tablename__ = "parcels"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    van_id = orm.mapped_column(sa.ForeignKey("vans.id"))
    weight = orm.mapped_column(sa.Integer)
    price = orm.mapped_column(sa.Numeric(5, 1))
    items = orm.relationship(Item)  # without a cascade


class Van(Base, Versioned, AggregateRoot, name="van"):
    __tablename__ = "vans"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    capacity = orm.mapped_column(sa.Integer, default=10)
    total = orm.mapped_column(sa.Integer)
    parcels = orm.relationship(Parcel, cascade="all, delete-orphan", order_by=Parcel.id)

    def load(self, weight):
        self.parcels.append(Parcel(weight=weight, price=0.123))
        self.collect_event(Loaded(aggregate_id=self.id))

    def trigger_data_sync_hook(self):
        contents = [sum(item.weights) for parcel in self.parcels for item in parcel.items]
        self.total = sum(parcel.weight for parcel in self.parcels) + sum(contents)

    @invariant("at most {capacity}, not {total}")
    def within_capacity(self):
        return self.total <= self.capacity

    @invariant("needs two parcels")
    def is_worth_driving(self):
        return len(self.parcels) >= 2


class Tour(Base, Versioned, Saga, name="van.tour"):
    __tablename__ = "tours"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    stops = orm.mapped_column(sa.JSON, default=list)

    @starts_with(lambda event: event.aggregate_id)
    def loaded(self, event: Loaded) -> None:
        self.stops.append("depot")

    @invariant("has one stop")
    def has_one_stop(self):
        return len(self.stops) == 1


class LimitedTab(unmapped.Tab):
    @invariant("at most 10, not {total}")
    def within_limit(self):
        return self.total <= 10


def new_app(engine):
    return Application.service(
        "shop", engine, metadata=sa.MetaData(), events=[Loaded, unmapped.Noted], roles=[]
    )


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def shared_app(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("invariants")) as url:
        app = new_app(sa.create_engine(url))
        for metadata in (Base.metadata, unmapped.metadata, app.store.table.metadata):
            metadata.create_all(app.engine)
        yield app
        app.engine.dispose()


@pytest.fixture
def app(shared_app, caplog):
    with shared_app.session() as session:
        for table in (Item, Parcel, Van, unmapped.tabs, shared_app.store.table):
            session.execute(sa.delete(table).execution_options(pragmatic_ddd_skip_invariants=True))
        add_van(session)
    yield shared_app
    assert not caplog.get_records("call")


def add_van(session):
    parcels = [Parcel(id=-2, weight=2), Parcel(id=-1, weight=2, items=[Item(id=1, weights=[])])]
    session.add(Van(id=1, parcels=parcels))
    session.commit()


def stored(app):
    """Return the total, the parcels' weights and the number of events."""
    [total] = column(app.engine, "SELECT total FROM vans WHERE id = 1")
    weights = column(app.engine, "SELECT weight FROM parcels WHERE van_id = 1 ORDER BY id")
    return total, weights, len(column(app.engine, "SELECT 1 FROM outbox_message"))


def find(work):
    return work.get(Van, 1)


def through_the_root(session, weight):
    find(session).load(weight)


def through_a_repository(session, weight):
    van = find(session)
    van.load(weight)
    Repository(Van, session).save(van)


def only_the_child(session, weight):
    session.get(Parcel, -1).weight += weight


def a_grandchild_in_place(session, weight):
    session.get(Item, 1).weights.append(weight)


def by_foreign_key(session, weight):
    van = session.info["van"] = find(session)
    assert len(van.parcels) == 2
    session.add(Parcel(van_id=1, weight=weight))


def in_a_filtered_collection(session, weight):
    option = orm.selectinload(Van.parcels.and_(Parcel.id == -1))
    session.get(Van, 1, options=[option]).load(weight)


def after_the_root_was_written(session, weight):
    find(session).load(0)
    session.flush()
    only_the_child(session, weight)


def in_a_savepoint(session, weight):
    with session.begin_nested():
        only_the_child(session, weight)


def expunging_an_unwritten_root(session, weight):
    by_foreign_key(session, weight)
    session.flush()
    session.expunge_all()


def expunging_a_written_root(session, weight):
    through_a_repository(session, weight)
    session.expunge_all()


@pytest.mark.parametrize(
    "add_weight",
    [
        through_the_root,
        through_a_repository,
        only_the_child,
        a_grandchild_in_place,
        by_foreign_key,
        in_a_filtered_collection,
        after_the_root_was_written,
        in_a_savepoint,
        expunging_an_unwritten_root,
        expunging_a_written_root,
    ],
)
def test_a_plain_session_totals_and_checks_every_kind_of_change(app, add_weight):
    with orm.Session(app.engine) as session:
        add_weight(session, 7)
        with pytest.raises(BrokenRuleAggregateError, match="at most 10, not 11"):
            session.commit()
    assert stored(app) == (4, [2, 2], 0)

    with orm.Session(app.engine) as session:
        add_weight(session, 6)
        session.commit()
    assert stored(app)[0] == 10


def test_a_deleted_child_does_not_count_and_the_refusal_needs_a_rollback(app):
    with app.session() as session:
        van = find(session)
        session.delete(van.parcels[0])
        with pytest.raises(BrokenRuleAggregateError, match="two parcels"):
            session.commit()
        van.load(1)
        with pytest.raises(BrokenRuleAggregateError):
            session.commit()
        session.rollback()
        van.load(3)
        session.commit()
    assert stored(app) == (7, [2, 2, 3], 1)


def test_moving_a_child_checks_the_root_that_loses_it(app):
    with app.session() as session:
        session.add(Van(id=2, parcels=[Parcel(weight=1), Parcel(weight=1)]))
        session.commit()
    with app.session() as session:
        session.get(Parcel, -1).van_id = 2
        with pytest.raises(BrokenRuleAggregateError, match="two parcels"):
            session.commit()


def test_a_rounded_value_does_not_cause_a_second_write(app):
    with app.session() as session:
        find(session).load(1)
        session.commit()
        assert find(session).version == 2


def change_the_other_parcel(app):
    with app.session() as session:
        session.get(Parcel, -2).weight += 4
        session.commit()


def test_transactions_that_change_different_children_conflict(app):
    with orm.Session(app.engine, expire_on_commit=False) as session:
        van = find(session)
        parcel = van.parcels[1]
        if app.engine.name == "sqlite":  # it runs one transaction at a time
            session.commit()
        change_the_other_parcel(app)
        parcel.weight += 4
        with pytest.raises((StaleDataError, sa.exc.OperationalError)):
            session.commit()
    assert stored(app) == (8, [6, 2], 0)


def test_of_two_concurrent_commands_on_different_children_one_is_refused(app):
    def add_weight(parcel_id: int, session: orm.Session) -> None:
        session.get(Parcel, parcel_id).weight += 4

    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(app.execute, add_weight, parcel_id) for parcel_id in (-1, -2)]

    [error] = [future.exception() for future in futures if future.exception()]
    assert isinstance(error, BrokenRuleAggregateError)
    assert stored(app) in [(8, [6, 2], 0), (8, [2, 6], 0)]


@pytest.mark.parametrize("with_for_update", [None, True])
def test_children_that_are_older_than_their_root_cannot_break_it(app, with_for_update):
    with orm.Session(app.engine, expire_on_commit=False) as session:
        parcels = session.scalars(sa.select(Parcel).order_by(Parcel.id)).all()
        if app.engine.name == "sqlite":
            session.commit()
        change_the_other_parcel(app)

        def change():
            session.info["van"] = session.get(Van, 1, with_for_update=with_for_update)
            parcels[1].weight += 4
            session.commit()

        # Which one depends on whether the database reads from a snapshot.
        with pytest.raises((BrokenRuleAggregateError, StaleDataError, sa.exc.OperationalError)):
            change()
    assert stored(app) == (8, [6, 2], 0)


@pytest.mark.parametrize("is_repaired", [False, True])
def test_an_invalid_row_can_be_read_and_then_repaired_or_deleted(app, is_repaired):
    with app.session() as session:
        session.execute(
            sa.update(Van).execution_options(pragmatic_ddd_skip_invariants=True).values(capacity=1)
        )
        van = find(session)
        savepoint = session.begin_nested()
        van.load(1)
        session.flush()
        savepoint.rollback()
        session.commit()
        if is_repaired:
            van.capacity = 4
        else:
            session.delete(van)
        session.commit()

    capacities = column(app.engine, "SELECT capacity FROM vans WHERE id = 1")
    assert capacities == ([4] if is_repaired else [])


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("origin", ["new", "loaded", "detached"])
def test_a_refused_command_leaves_nothing_behind(app, origin, is_joined):
    commands = CommandExecutor(app.unit_of_work)
    van = commands.execute(find) if origin == "detached" else find
    with app.session() as session:
        if origin == "new":
            session.delete(find(session))
            session.commit()
            van = Van(id=1, parcels=[Parcel(weight=2), Parcel(weight=2)])
        if is_joined:
            commands = commands_in(session)
        assert commands.try_execute(van, lambda van: van.load(6)).is_satisfied
        dry_run = commands.try_execute(van, lambda van: van.load(7))
        assert [rule.text for rule in dry_run.broken_rules] == ["at most 10, not 11"]
        with pytest.raises(BrokenRuleAggregateError):
            commands.execute(van, lambda van: van.load(7))
        commands.execute(van, lambda van: van.load(1))
        session.commit()
    assert stored(app) == (5, [2, 2, 1], 1)


@pytest.mark.parametrize("add_weight", [only_the_child, a_grandchild_in_place, by_foreign_key])
def test_a_joined_command_is_refused_without_spoiling_the_transaction(app, add_weight):
    with app.session() as session:
        van = find(session)
        van.load(1)
        van.parcels.pop(0)
        with pytest.raises(BrokenRuleAggregateError, match="not 11"):
            commands_in(session).execute(van, lambda _: add_weight(session, 8))
        assert (van.total, len(van.parcels)) == (3, 2)
        session.commit()
    assert stored(app) == (3, [2, 1], 1)


@pytest.mark.parametrize("add_weight", [through_the_root, only_the_child, a_grandchild_in_place])
def test_a_dry_run_checks_aggregates_that_are_not_registered(app, add_weight):
    with app.unit_of_work() as work:
        add_weight(work.session, 7)
        assert not work.try_commit().is_satisfied
    assert stored(app) == (4, [2, 2], 0)


def test_async_commits_load_lazily(app):
    name = app.engine.url.get_backend_name()
    url = app.engine.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")
    async_app = new_app(create_async_engine(url, poolclass=sa.NullPool))

    async def main():
        async with async_app.session() as session:
            (await session.get(Parcel, -1)).weight += 7
            with pytest.raises(BrokenRuleAggregateError):
                await session.commit()
        async with async_app.unit_of_work() as work:
            for commands in (AsyncCommandExecutor(async_app.unit_of_work), commands_in(work)):
                assert not (await commands.try_execute(find, lambda van: van.load(7))).is_satisfied
                with pytest.raises(BrokenRuleAggregateError):
                    await commands.execute(find, lambda van: van.load(7))
            (await find(work)).load(1)
            await work.commit()

    asyncio.run(main())
    assert stored(app) == (5, [2, 2, 1], 1)


def test_a_hand_written_repository_is_checked(app):
    with pytest.raises(BrokenRuleAggregateError):
        unmapped.commit(app, LimitedTab(id=1, amounts=[11]))
    tab = unmapped.commit(app, LimitedTab(id=1).note(4))
    with app.unit_of_work() as work:
        commands = commands_in(work)
        tabs = unmapped.Tabs(work.session)
        assert not commands.try_execute(tab, lambda tab: tab.note(7), repository=tabs).is_satisfied
        with pytest.raises(BrokenRuleAggregateError):
            commands.execute(tab, lambda tab: tab.note(7), repository=tabs)
        commands.execute(tab, lambda tab: tab.note(1), repository=tabs)
        work.commit()
    assert unmapped.stored(app) == ([[4, 1]], [(1, 0), (2, 0)])


def test_an_outbox_unit_of_work_stores_nothing_even_if_the_error_is_caught(app):
    transactions = SqlAlchemyTransactionOperations(app.engine)

    def store():
        with pytest.raises(BrokenRuleAggregateError):
            unmapped.commit_without_session(app, transactions, LimitedTab(id=1).note(11))

    with pytest.raises(UnitOfWorkError):
        transactions.execute(store)
    assert unmapped.stored(app) == ([], [])


def test_only_the_last_saved_instance_of_an_unmapped_aggregate_counts(app):
    with app.unit_of_work() as work:
        unmapped.save(work, LimitedTab(id=1, amounts=[11]))
        unmapped.save(work, LimitedTab(id=1, amounts=[3], version=1))
        work.commit()
    assert unmapped.stored(app) == ([[3]], [])


def test_a_repository_checks_at_once_in_a_session_without_an_outbox(app):
    with (
        orm.Session(sa.create_engine(app.engine.url, poolclass=sa.NullPool)) as session,
        pytest.raises(BrokenRuleAggregateError),
    ):
        Repository(Van, session).save(Van(id=2))


@pytest.mark.parametrize(
    ("method", "error"),
    [
        (lambda van: None, TypeError),
        (lambda van: van.missing, TypeError),
        (lambda van: orm.object_session(van).scalar(sa.text("SELECT missing")), sa.exc.DBAPIError),
    ],
)
def test_a_faulty_invariant_stores_nothing(app, monkeypatch, method, error):
    monkeypatch.setattr(Van, "within_capacity", method)
    with app.session() as session:
        find(session).load(1)
        with pytest.raises(error, match=r"Van\.within_capacity"):
            session.commit()
    assert stored(app) == (4, [2, 2], 0)


@pytest.mark.parametrize(
    ("bases", "expected"), [((AggregateRoot,), "without a version"), ((), "would never be checked")]
)
def test_a_mapping_that_cannot_be_protected_is_rejected(app, bases, expected):
    class Unprotected(orm.declarative_base(), *bases):
        __tablename__ = "unprotected"
        id = orm.mapped_column(sa.Integer, primary_key=True)

        @invariant("text")
        def is_valid(self):
            return True

    with app.session() as session, pytest.raises(TypeError, match=expected):
        session.add(Unprotected(id=1))


def test_a_handler_and_a_saga_leave_dead_letters(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/vans.db", poolclass=sa.NullPool)
    metadata = sa.MetaData()
    app = Application.service("shop", engine, metadata=metadata, events=[Loaded])
    retry = Retry(give_up_on=[BrokenRuleAggregateError])
    app.saga(Tour, retry=retry)

    @app.subscriber("pad", retry=retry)
    def pad(event: Loaded, session: orm.Session):
        session.add(Parcel(van_id=1, weight=4))

    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app, app.session() as session:
        add_van(session)
        find(session).load(0)
        find(session).load(0)
        session.commit()
        failed = "SELECT last_error FROM durable_delivery WHERE status = 'FAILED'"
        eventually(lambda: len(column(engine, failed)) == 2)

    assert stored(app) == (8, [2, 2, 0, 0, 4], 2)
    assert column(engine, "SELECT stops FROM tours") == ['["depot"]']
