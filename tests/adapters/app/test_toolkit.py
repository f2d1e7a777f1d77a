"""Commands, repositories, projections and ids with ``Application``, sync and async."""

import asyncio
import datetime as dt
import socket
import threading

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.application_service import ApplicationService
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.application.identifiers import SegmentIdGenerator
from pragmatic_ddd.application.queries import ReconcileOutcome, Reconciler
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    BrokenRuleAggregateError,
    ConcurrencyError,
    IdAllocationError,
    OutboxStoreError,
    UnitOfWorkError,
    UnknownIdSequenceError,
)
from pragmatic_ddd_app import (
    AsyncCommandExecutor,
    AsyncProjectionMaterializer,
    AsyncRepository,
    AsyncUnitOfWork,
    commands_in,
    run_sync,
)
from pragmatic_ddd_sqlalchemy import (
    Repository,
    SqlAlchemyAggregateVersionResolver,
    SqlAlchemyProjectionMaterializer,
    SqlAlchemySegmentAllocator,
    SqlAlchemyUnitOfWork,
    Versioned,
    id_segment_table,
    stored_state,
)
from tests.adapters.app.shop import (
    ASYNC_DRIVERS,
    QUICK_RETRY,
    Order,
    Paid,
    Parcel,
    Shipped,
    an_app,
    column,
    database,
)
from tests.support.databases import EVERY_DATABASE

TOO_LOW = MessageCode("app.too-low", "a payment must raise the amount")
RAISES = EntityRule[Order](
    RuleItem(TOO_LOW, change=lambda new, old: new.cents > old.cents), old_of=stored_state
)
ONE_DRIVER_PER_DATABASE = [ASYNC_DRIVERS[0], ASYNC_DRIVERS[1], ASYNC_DRIVERS[3]]


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    cart_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("carts.id"))
    count: orm.Mapped[int]


class Cart(Base, Versioned, AggregateRoot, name="app.cart"):
    __tablename__ = "carts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    items: orm.Mapped[list[Item]] = orm.relationship(cascade="all, delete-orphan", lazy="selectin")


@attrs.frozen
class Total:
    order_id: int
    cents: int


totals = sa.Table(
    "totals",
    Base.metadata,
    sa.Column("order_id", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("cents", sa.Integer),
    sa.Column("version", sa.Integer),
)
id_segment_table(Base.metadata)


@pytest.fixture
def driver():
    return "sqlite+aiosqlite"


@pytest.fixture
def observer(driver, tmp_path):
    with database(driver, tmp_path) as engine:
        Base.metadata.create_all(engine)
        with engine.begin() as connection:
            connection.execute(sa.insert(Order).values(id=1, cents=10, version=1))
            connection.execute(sa.insert(Cart).values(id=1, version=1))
            connection.execute(sa.insert(Item).values(cart_id=1, count=1))
        yield engine


@pytest.fixture
def engine(driver, observer):
    url = observer.url.set(drivername=driver)
    return create_async_engine(url)


def run(app, main):
    async def in_lifespan():
        async with app.lifespan():
            await main()

    asyncio.run(in_lifespan())


def load(work):
    return work.get(Order, 1)


def pay(cents):
    return lambda order: order.pay(cents)


def stored(observer):
    """Return the orders' amounts, the number of events, and the number of handled deliveries."""
    events = column(observer, "SELECT event_type FROM outbox_message")
    handled = column(observer, "SELECT 1 FROM durable_delivery WHERE status = 'DONE'")
    return column(observer, "SELECT cents FROM orders ORDER BY id"), len(events), len(handled)


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE)
def test_async_commands_check_rules_and_do_dry_runs(engine, observer):
    app = an_app(engine, roles=[])
    commands = AsyncCommandExecutor(app.unit_of_work)

    async def main():
        assert (await commands.execute(load, pay(20), rule=RAISES)).version == 2
        assert (await commands.try_execute(load, pay(30), rule=RAISES)).is_satisfied
        assert not (await commands.try_execute(load, pay(5), rule=RAISES)).is_satisfied
        with pytest.raises(BrokenRuleAggregateError):
            await commands.execute(load, pay(5), rule=RAISES)
        with pytest.raises(AggregateNotFoundError):
            await commands.execute(lambda work: work.get(Order, 9))
        assert engine.pool.checkedout() == 0

    run(app, main)
    assert stored(observer) == ([20], 1, 0)


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE)
@pytest.mark.parametrize("is_joined", [False, True])
def test_a_cancelled_command_stores_nothing_and_releases_its_connection(
    engine, observer, is_joined
):
    app, started = an_app(engine, roles=[]), asyncio.Event()

    def stall(order):
        order.pay(20)
        started.set()
        sa.util.await_only(asyncio.Event().wait())

    async def command():
        async with app.session() as session, session.begin():
            own = AsyncCommandExecutor(app.unit_of_work)
            await (commands_in(session) if is_joined else own).execute(load, stall)

    async def main():
        task = asyncio.ensure_future(command())
        await asyncio.wait_for(started.wait(), 20)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert engine.pool.checkedout() == 0

    run(app, main)
    assert stored(observer) == ([10], 0, 0)


@pytest.mark.parametrize("driver", EVERY_DATABASE)
@pytest.mark.parametrize("kind", [orm.Session, SqlAlchemyUnitOfWork])
def test_commands_join_a_handler_and_only_failed_ones_are_rolled_back(observer, kind):
    app, results = an_app(observer), []

    @app.subscriber("joining", condition=lambda event: event.note == "start")
    def handle(event: Paid, given: kind):
        commands, session = commands_in(given), getattr(given, "session", given)
        session.add(Parcel(order_id=1, cents=1))
        commands.execute(load, pay(20), rule=RAISES)
        results.append(commands.try_execute(load, pay(30), rule=RAISES).is_satisfied)
        with pytest.raises(BrokenRuleAggregateError):
            commands.execute(load, pay(15), rule=RAISES)  # compared with 20, not with 10
        commands.execute(Order(id=2).pay(7))
        results.append(commands.try_execute(session.get(Order, 2), pay(6), rule=RAISES).refusal)
        with pytest.raises(OutboxStoreError, match=r"(?i)unique|duplicate"):
            commands.execute(Cart(id=1))

    with app:
        app.event_manager.publish(Paid(aggregate_id="9", cents=1, note="start"))
        assert app.wait_until_idle()

    assert [type(result) for result in results] == [bool, BrokenRuleAggregateError]
    assert results[0]
    assert stored(observer) == ([20, 7], 2, 3)
    assert column(observer, "SELECT cents FROM parcels") == [1]


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE)
@pytest.mark.parametrize("kind", [AsyncSession, AsyncUnitOfWork])
def test_an_async_handler_can_read_its_objects_after_a_rolled_back_command(engine, observer, kind):
    app, seen = an_app(engine), []

    def fill(cart):
        cart.items[0].count = 5
        cart.items.append(Item(count=2))

    @app.subscriber("joining", condition=lambda event: event.note == "start")
    async def handle(event: Paid, given: kind):
        commands = commands_in(given)
        order, cart = (await given.get(Order, 1)).pay(20), await given.get(Cart, 1)
        await commands.try_execute(cart, fill)
        with pytest.raises(BrokenRuleAggregateError):
            await commands.execute(order, pay(15), rule=RAISES)
        seen.append((order.cents, [item.count for item in cart.items]))
        await commands.execute(order, pay(25), rule=RAISES)

    async def main():
        await asyncio.to_thread(
            app.event_manager.publish, Paid(aggregate_id="9", cents=1, note="start")
        )
        assert await asyncio.to_thread(app.wait_until_idle)

    run(app, main)
    assert seen == [(20, [1])]
    assert stored(observer) == ([25], 2, 3)
    assert column(observer, "SELECT count FROM items") == [1]


def test_an_executor_that_would_end_a_handlers_transaction_names_the_fix(observer, outbox_tester):
    app = an_app(observer)

    @app.subscriber("own-executor")
    def handle(event: Shipped, work: SqlAlchemyUnitOfWork):
        work.session.add(Parcel(order_id=1, cents=1))
        for factory in (lambda: work, lambda: work.session, lambda: type(work)(work.session)):
            for run_command in (CommandExecutor.execute, CommandExecutor.try_execute):
                with pytest.raises(UnitOfWorkError, match="commands_in"):
                    run_command(CommandExecutor(factory), load, pay(20))
        commands_in(work).execute(load, pay(30))

    outbox_tester(app).deliver(Shipped(aggregate_id=1))
    assert column(observer, "SELECT cents FROM orders") == [30]
    assert column(observer, "SELECT cents FROM parcels") == [1]


def test_an_async_executor_that_would_end_a_handlers_transaction_names_the_fix(
    engine, observer, outbox_tester
):
    app = an_app(engine)

    @app.subscriber("own-executor")
    async def handle(event: Shipped, work: AsyncUnitOfWork):
        work.session.add(Parcel(order_id=1, cents=1))
        with pytest.raises(UnitOfWorkError, match="commands_in"):
            await AsyncCommandExecutor(lambda: work).try_execute(load, pay(20))
        await commands_in(work).execute(load, pay(30))

    outbox_tester(app).deliver(Shipped(aggregate_id=1))
    assert column(observer, "SELECT cents FROM orders") == [30]
    assert column(observer, "SELECT cents FROM parcels") == [1]


def test_a_joined_command_is_rolled_back_with_its_transaction(observer):
    app = an_app(observer, roles=[])
    with app.session() as session:
        commands_in(session).execute(load, pay(20))
    assert stored(observer) == ([10], 0, 0)


@pytest.mark.parametrize("opener", ["session", "unit_of_work"])
def test_a_joined_command_advances_the_version_if_only_a_child_changes(observer, opener):
    with getattr(an_app(observer, roles=[]), opener)() as given:
        commands_in(given).execute(
            lambda work: work.get(Cart, 1), lambda cart: setattr(cart.items[0], "count", 2)
        )
        given.commit()
    assert column(observer, "SELECT version FROM carts") == [2]


def test_a_unit_of_work_still_locks_roots_after_a_joined_command(observer):
    with an_app(observer, roles=[]).unit_of_work() as work:
        commands_in(work).try_execute(load, pay(20))
        work.get(Cart, 1).items[0].count = 2
        work.commit()
    assert column(observer, "SELECT version FROM carts") == [2]


def test_a_joined_dry_run_keeps_earlier_operations_and_violations(observer):
    with an_app(observer, roles=[]).session() as session:
        order, commands = session.get(Order, 1), commands_in(session)
        order.record_operation("before")
        commands.try_execute(order, lambda aggregate: aggregate.record_operation("dry"))
        assert list(order.triggered_operations) == ["before"]
        order.add_broken_rule(TOO_LOW)
        with pytest.raises(BrokenRuleAggregateError):
            commands.try_execute(order)
        with pytest.raises(BrokenRuleAggregateError):
            session.commit()


@pytest.mark.parametrize("driver", [EVERY_DATABASE[1]])
def test_a_joined_dry_run_does_not_hide_a_concurrent_update(observer):
    app = an_app(observer, roles=[])
    with app.unit_of_work() as work:
        order = load(work)
        CommandExecutor(app.unit_of_work).execute(load, pay(50))
        commands_in(work).try_execute(order, pay(20))
        with pytest.raises(ConcurrencyError):
            commands_in(work).execute(order, pay(20))
        assert commands_in(work).execute(load, pay(60)).version == 3  # a retry reloads it


def test_wiring_mistakes_name_the_fix(engine, observer):
    app, sync_app = an_app(engine, roles=[]), an_app(observer, roles=[])
    with pytest.raises(TypeError, match="AsyncCommandExecutor"):
        CommandExecutor(app.unit_of_work).execute(load)
    with pytest.raises(TypeError, match="use CommandExecutor"):
        asyncio.run(AsyncCommandExecutor(sync_app.unit_of_work).execute(load))
    with pytest.raises(TypeError, match="a session or a unit of work"):
        commands_in(app.session)
    with pytest.raises(TypeError, match="AsyncRepository"):
        Repository(Order, app.session())
    with pytest.raises(TypeError, match="AsyncProjectionMaterializer"):
        SqlAlchemyProjectionMaterializer(Total, totals, app.session())
    with pytest.raises(TypeError, match="expected an AsyncSession"):
        AsyncRepository(Order, sync_app.session())
    with pytest.raises(RuntimeError, match="run_sync"):
        SqlAlchemyAggregateVersionResolver(Order, app.session).current_version(1)
    with sync_app.unit_of_work() as ended:
        commands = commands_in(ended)
    with pytest.raises(UnitOfWorkError, match="has ended"):
        commands.execute(load)


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE)
def test_repositories_projections_and_the_version_resolver_work_async(engine, observer):
    app = an_app(engine, roles=[])
    resolver = SqlAlchemyAggregateVersionResolver(Order, app.session)

    class Views:
        def version_of(self, aggregate_id):
            with engine.sync_engine.connect() as connection:
                views = SqlAlchemyProjectionMaterializer(Total, totals, connection)
                return views.version_of(aggregate_id)

        def resynchronize(self, aggregate_id):
            with app.session().sync_session as session, session.begin():
                views = SqlAlchemyProjectionMaterializer(Total, totals, session)
                views.materialize(Total(aggregate_id, 20), version=2)

    reconciler = Reconciler(
        read_model="totals", aggregates=resolver, views=Views(), resynchronizer=Views()
    )

    async def main():
        async with app.session() as session, session.begin():
            orders = AsyncRepository(Order, session)
            views = AsyncProjectionMaterializer(Total, totals, session)
            await orders.insert(other := Order(id=2))
            await orders.update(other)
            assert await orders.current_version(2) == 2
            await orders.remove(other)
            assert not await orders.exists_by_id(2)
            await orders.save((await orders.find_by_id("1")).pay(20))
            assert await views.materialize(Total(1, 20), version=2)
            assert not await views.materialize(Total(1, 10), version=1)
            assert await views.version_of(1) == 2
            assert await views.remove(1)
        assert await run_sync(reconciler.reconcile, 1) is ReconcileOutcome.REPAIRED

    run(app, main)
    assert stored(observer) == ([20], 1, 0)


def test_the_version_resolver_accepts_the_sessions_of_a_sync_application(observer):
    resolver = SqlAlchemyAggregateVersionResolver(Order, an_app(observer, roles=[]).session)
    assert resolver.current_version(1) == 1
    with pytest.raises(TypeError, match="creates a new session"):
        SqlAlchemyAggregateVersionResolver(Order, orm.scoped_session(orm.sessionmaker(observer)))


@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_concurrent_tasks_get_distinct_ids_and_no_thread_is_left(engine):
    app, allocator = an_app(engine, roles=[]), SqlAlchemySegmentAllocator(engine)
    ids = SegmentIdGenerator(allocator=allocator, sequence="order", segment_size=10)
    before = set(threading.enumerate())

    async def main():
        with pytest.raises(UnknownIdSequenceError):
            await run_sync(allocator.allocate, "order", size=1)
        await run_sync(allocator.create, "order")
        found = await asyncio.gather(*(run_sync(ids.next_id) for _ in range(22)))
        assert sorted(found) == list(range(1, 23))
        for call in (ids.next_id, ids.reserve, lambda: allocator.create("order")):
            with pytest.raises(RuntimeError, match="run_sync"):
                call()

    run(app, main)
    for thread in set(threading.enumerate()) - before:
        thread.join(20)
        assert not thread.is_alive()


def test_waiting_for_ids_lets_the_task_that_holds_the_sqlite_lock_finish(engine):
    app, allocator = an_app(engine, roles=[]), SqlAlchemySegmentAllocator(engine)
    allocator.create("order", first=100)
    ids = SegmentIdGenerator(
        allocator=allocator, sequence="order", patience=dt.timedelta(seconds=20)
    )

    async def main():
        async with app.session() as session:
            await session.get(Order, 1)
            with pytest.raises(IdAllocationError, match="open transaction"):
                await run_sync(ids.next_id)
            waiting = asyncio.ensure_future(run_sync(ids.next_id))
            await asyncio.sleep(0)
            assert not waiting.done()
        assert await waiting == 100
        commands = AsyncCommandExecutor(app.unit_of_work)
        assert (await commands.execute(lambda _: Order(id=ids.next_id()))).id == 101

    run(app, main)


def test_a_joined_command_does_not_pass_its_operation_to_the_next_one(observer):
    def pay_as_operation(order):
        order.record_operation("pay")
        order.pay(20)

    with an_app(observer, roles=[]).session() as session:
        order = commands_in(session).execute(load, pay_as_operation)
        commands_in(session).execute(order, Order.ship)
        events = order.triggered_events.snapshot()
        assert [event.operation_code for event in events] == ["pay", None]


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE)
def test_objects_stay_readable_after_any_error_of_a_joined_command(engine, observer):
    app = an_app(engine, roles=[])

    def fail(order):
        order.pay(20)
        raise ValueError("invalid amount")

    async def main():
        async with app.session() as session, session.begin():
            order = await session.get(Order, 1)
            with pytest.raises(ValueError, match="invalid amount"):
                await commands_in(session).execute(order, fail)
            assert order.cents == 10

    run(app, main)
    assert stored(observer) == ([10], 0, 0)


@pytest.mark.parametrize("driver", [EVERY_DATABASE[1]])
def test_a_unit_of_work_keeps_the_versions_it_has_read_during_a_joined_command(observer):
    app = an_app(observer, roles=[])
    with app.unit_of_work() as work:
        [item] = work.get(Cart, 1).items  # only the unit of work refers to the cart
        with observer.begin() as connection:
            connection.execute(sa.update(Cart).values(version=2))
        commands_in(work).execute(load, pay(20))
        item.count = 2
        with pytest.raises(ConcurrencyError):
            work.commit()


@pytest.mark.parametrize("driver", ONE_DRIVER_PER_DATABASE[1:])
@pytest.mark.parametrize("is_joined", [False, True])
def test_a_command_can_time_out_while_it_waits_for_a_row_lock(engine, observer, is_joined):
    app = an_app(engine, roles=[])

    async def command():
        async with app.session() as session, session.begin():
            own = AsyncCommandExecutor(app.unit_of_work)
            await (commands_in(session) if is_joined else own).execute(load, pay(20))

    async def main():
        with observer.connect() as blocker:
            blocker.execute(sa.update(Order).values(cents=11))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(command(), 0.3)
        assert engine.pool.checkedout() == 0

    run(app, main)
    assert stored(observer) == ([10], 0, 0)


@pytest.mark.parametrize("driver", EVERY_DATABASE)
def test_a_handler_that_fails_after_its_commands_stores_them_once_on_its_retry(observer):
    app, attempts = an_app(observer), []

    @app.subscriber("joining", retry=QUICK_RETRY)
    def handle(event: Shipped, session: orm.Session):
        attempts.append(session.get(Order, 1).cents)
        commands_in(session).execute(load, pay(20), rule=RAISES)
        commands_in(session).try_execute(load, pay(25), rule=RAISES)
        commands_in(session).execute(load, pay(30), rule=RAISES)
        if len(attempts) == 1:
            raise ValueError("first attempt")

    with app:
        CommandExecutor(app.unit_of_work).execute(Order(id=2).ship())
        assert app.wait_until_idle()

    assert attempts == [10, 10]
    assert stored(observer) == ([30, 0], 3, 1)
    rows = "FROM outbox_message WHERE aggregate_id = '1' ORDER BY id"
    assert column(observer, f"SELECT aggregate_version {rows}") == [3, 3]
    assert column(observer, f"SELECT event_index {rows}") == [0, 1]


@pytest.mark.parametrize("kind", [CommandExecutor, AsyncCommandExecutor, ApplicationService])
@pytest.mark.parametrize("opener", ["session", "unit_of_work"])
def test_a_transaction_in_place_of_a_factory_or_an_executor_names_the_fix(observer, kind, opener):
    with pytest.raises(TypeError, match="commands_in"):
        kind(getattr(an_app(observer, roles=[]), opener)())


def test_a_joined_command_and_its_owner_each_have_their_own_stored_state(observer):
    with an_app(observer, roles=[]).session() as session:
        order, commands = session.get(Order, 1), commands_in(session)
        assert stored_state(order).cents == 10
        order.pay(20)
        session.add(new := Order(id=2))
        assert not commands.try_execute(order, pay(15), rule=RAISES).is_satisfied
        assert stored_state(order).cents == 10
        assert stored_state(new) is None


def test_a_plain_session_advances_a_root_after_a_joined_command(observer):
    with an_app(observer, roles=[]).session() as session, session.begin():
        commands_in(session).execute(load, pay(20))
        session.get(Cart, 1).items[0].count = 2
    assert column(observer, "SELECT version FROM carts") == [2]


def test_a_command_that_is_cancelled_during_its_commit_finishes_it(engine, observer):
    app = an_app(engine, roles=[])

    async def main():
        command = AsyncCommandExecutor(app.unit_of_work).execute(load, pay(20))
        task = asyncio.ensure_future(command)

        @sa.event.listens_for(engine.sync_engine, "commit", once=True)
        def cancel(_):
            task.cancel()
            sa.util.await_only(asyncio.sleep(0))

        with pytest.raises(asyncio.CancelledError):
            await task

    run(app, main)
    assert stored(observer) == ([20], 1, 0)


def test_an_unreachable_async_database_raises_an_id_allocation_error():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        engine = create_async_engine(f"postgresql+asyncpg://127.0.0.1:{closed.getsockname()[1]}/x")
        with pytest.raises(IdAllocationError):
            asyncio.run(run_sync(SqlAlchemySegmentAllocator(engine).allocate, "order", size=1))
