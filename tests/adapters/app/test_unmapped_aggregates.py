"""``app.unit_of_work()`` with aggregates that a hand-written repository stores."""

import asyncio
import contextvars
import datetime as dt

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.application.outbox import OutboxUnitOfWork
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem
from pragmatic_ddd.errors import BrokenRuleAggregateError, ConcurrencyError, UnitOfWorkError
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import (
    Application,
    AsyncCommandExecutor,
    AsyncUnitOfWork,
    RetryLater,
    commands_in,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyTransactionOperations
from tests.adapters.app.shop import column
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.waiting import eventually


class Noted(DomainEvent, name="tab.noted"):
    amount: int


class Opened(DomainEvent, name="tab.opened"):
    pass


class Tab(AggregateRoot, name="tab"):
    amounts: list[int] = attrs.Factory(list)
    total: int = 0

    def note(self, amount):
        self.amounts.append(amount)
        self.collect_event(Noted(aggregate_id=self.id, amount=amount))
        return self

    def trigger_data_sync_hook(self):
        self.total = sum(self.amounts)


TOO_HIGH = MessageCode("tab.too-high", "at most 100")
LIMIT = EntityRule[Tab](RuleItem(TOO_HIGH, lambda tab: tab.total <= 100))

metadata = sa.MetaData()
tabs = sa.Table(
    "tabs",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("amounts", sa.JSON),
    sa.Column("version", sa.Integer),
)


class Tabs:
    def __init__(self, session):
        self.session = session

    def find_by_id(self, tab_id):
        row = self.session.execute(tabs.select().filter_by(id=tab_id)).one()
        return Tab(**row._asdict(), total=sum(row.amounts))

    def save(self, tab):
        tab.trigger_data_sync_hook()
        values = {"amounts": tab.amounts, "version": tab.new_version}
        if tab.is_new:
            insert = tabs.insert().values(id=tab.id, **values)
            [tab.id] = self.session.execute(insert).inserted_primary_key
        else:
            self._write(tabs.update().values(values), tab)
        tab.version = tab.new_version

    def remove(self, tab):
        self._write(tabs.delete(), tab)

    def _write(self, statement, tab):
        if not self.session.execute(statement.filter_by(id=tab.id, version=tab.version)).rowcount:
            raise ConcurrencyError("stale")

    insert = update = exists_by_id = current_version = NotImplemented


class AsyncTabs:
    def __init__(self, session):
        self.session = session

    async def save(self, tab):
        await self.session.run_sync(lambda session: Tabs(session).save(tab))


def new_app(engine, **arguments):
    return Application.service(
        "shop", engine, metadata=metadata, events=[Noted, Opened], **arguments
    )


@pytest.fixture
def backend():
    return "sqlite"


@pytest.fixture
def app(backend, tmp_path):
    with own_database(backend, tmp_path) as url:
        app = new_app(sa.create_engine(url, poolclass=sa.NullPool), roles=[])
        metadata.create_all(app.engine)
        yield app


def save(work, tab):
    Tabs(work.session).save(tab)
    work.add(tab)
    return tab


def commit(app, tab):
    with app.unit_of_work() as work:
        save(work, tab)
        work.commit()
    return tab


def load(work):
    repository = Tabs(work.session)
    tab = repository.find_by_id(1)
    work.register(tab, repository=repository)
    return tab


def stored(app):
    """Return the amounts of each tab, and the sequence position of each event."""
    query = "SELECT aggregate_version, event_index FROM outbox_message ORDER BY id"
    with app.engine.connect() as connection:
        amounts = connection.scalars(sa.select(tabs.c.amounts).order_by(tabs.c.id)).all()
        return amounts, connection.exec_driver_sql(query).all()


@pytest.mark.parametrize("backend", EVERY_DATABASE)
def test_positions_follow_the_version_and_a_stale_writer_stores_nothing(app, caplog):
    tab = commit(app, Tab(id=1).note(1).note(2))
    commands = CommandExecutor(app.unit_of_work)
    commands.execute(load, lambda tab: tab.note(3))
    with app.unit_of_work() as work:
        work.register(tab.note(9), repository=Tabs(work.session))
        with pytest.raises(ConcurrencyError):
            work.commit()
    assert stored(app) == ([[1, 2, 3]], [(1, 0), (1, 1), (2, 0)])

    with app.unit_of_work() as work:
        work.remove(load(work).note(4))
        work.commit()

    assert stored(app) == ([], [(1, 0), (1, 1), (2, 0), (3, 0)])
    assert not caplog.text


def test_the_events_of_two_instances_are_stored_in_version_order(app):
    with app.unit_of_work() as work:
        first = Tab(id=1).note(1)
        Tabs(work.session).save(first)
        second = save(work, Tabs(work.session).find_by_id(1).note(2))
        assert work.get(Tab, "1") is second
        work.add(first)
        work.commit()

    assert stored(app) == ([[1, 2]], [(1, 0), (2, 0)])


def test_two_instances_cannot_store_events_with_the_same_version(app):
    commit(app, Tab(id=1))
    with app.unit_of_work() as work:
        for amount in (1, 2):
            work.session.execute(tabs.update().values(version=1))  # as if save did not check it
            save(work, Tabs(work.session).find_by_id(1).note(amount))
        with pytest.raises(ConcurrencyError, match="two instances of Tab 1"):
            work.commit()

    assert stored(app) == ([[]], [])


def test_a_savepoint_rollback_undoes_a_removal(app):
    with app.unit_of_work() as work:
        tab = save(work, Tab(id=1))
        with work.session.begin_nested() as savepoint:
            work.remove(tab)
            savepoint.rollback()

        assert work.get(Tab, 1) is tab


def test_deferred_events_and_timers_use_a_generated_id_and_removal_cancels_timers(app):
    tab = Tab(id=None)
    tab.collect_event_later(lambda: Opened(aggregate_id=tab.id))
    tab.schedule_event(lambda: Opened(aggregate_id=tab.id), name="due", after=dt.timedelta(days=1))
    commit(app, tab)
    timers = f"SELECT 1 FROM {app.outbox.timers.tables.timers.name}"
    assert column(app.engine, "SELECT aggregate_id FROM outbox_message") == ["1"]
    with app.unit_of_work() as work:
        with work.session.begin_nested() as savepoint:
            work.remove(tab)
            savepoint.rollback()
        work.commit()
    assert column(app.engine, timers) == [1]

    with app.unit_of_work() as work:
        work.remove(tab)
        work.register(tab, repository=Tabs(work.session))
        work.commit()

    assert column(app.engine, timers) == stored(app)[0] == []


def test_a_rollback_restores_the_version_so_that_a_retry_stores_everything_once(app, caplog):
    tab = Tab(id=1)
    for amount in (1, 2):
        with app.unit_of_work() as work:
            save(work, tab.note(amount))
            work.rollback()
        commit(app, tab)

    assert stored(app) == ([[1, 2]], [(1, 0), (2, 0)])
    assert not caplog.text


def test_a_savepoint_rollback_undoes_state_version_and_events(app, caplog):
    with app.unit_of_work() as work:
        tab = save(work, Tab(id=1).note(1))
        with work.session.begin_nested() as outer:
            with work.session.begin_nested():
                save(work, tab.note(2))
                save(work, Tab(id=2).note(7))
            outer.rollback()
        with work.session.begin_nested():
            save(work, tab.note(3))
        work.commit()

    assert stored(app) == ([[1, 3]], [(2, 0), (2, 1)])
    assert not caplog.text


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda work, tab: work.add(tab), UnitOfWorkError),
        (lambda work, tab: save(work, tab).note(2), UnitOfWorkError),
        (lambda work, tab: save(work, tab).add_broken_rule(TOO_HIGH), BrokenRuleAggregateError),
    ],
)
def test_an_unsaved_event_or_a_broken_rule_fails_the_commit(app, mistake, error):
    with app.unit_of_work() as work:
        mistake(work, Tab(id=1).note(1))
        with pytest.raises(error):
            work.commit()

    assert stored(app) == ([], [])


def test_a_commit_statement_cannot_store_the_state_without_its_events(app):
    with app.unit_of_work() as work:
        save(work, Tab(id=1).note(1))
        with pytest.raises(UnitOfWorkError, match="events of tab 1"):
            work.session.execute(sa.text("COMMIT"))
        work.rollback()


def test_logic_needs_a_repository_on_the_same_session(app):
    tab = Tab(id=1, version=1)
    with app.unit_of_work() as work:
        with pytest.raises(TypeError, match="pass the repository="):
            work.register(tab, logic=print)
        with pytest.raises(UnitOfWorkError, match="another session"):
            work.register(tab, repository=Tabs(app.session()))


def test_a_repository_without_versions_stores_events_and_warns_once(app, caplog):
    for tab_id in (1, 2):
        with app.unit_of_work() as work:
            work.session.execute(tabs.insert().values(id=tab_id, amounts=[1]))
            work.add(Tab(id=tab_id).note(1))
            work.commit()

    assert stored(app) == ([[1], [1]], [(None, 0), (None, 0)])
    assert caplog.text.count("no repository has advanced its version") == 1


def test_only_the_aggregate_that_no_unit_of_work_sees_is_named(app, caplog):
    with app.unit_of_work() as work:
        with app.unit_of_work() as inner:
            late = Tab(id=1).note(1)
            inner.commit()
        save(work, late)
        Tab(id=2).note(1).clear_work_unit_state()
        Tab(id=4).note(1).add_broken_rule(TOO_HIGH)
        Tabs(work.session).save(Tab(id=3).note(1))
        work.commit()

    [message] = caplog.messages
    assert message.startswith("the events of tab '3' (tab.noted) are not stored")


def test_the_warning_covers_a_unit_of_work_from_a_sync_fastapi_dependency(app, caplog):
    commit(app, Tab(id=1))
    work = app.unit_of_work()

    def route():
        Tabs(work.session).find_by_id(1).note(1)
        work.commit()

    for step in (work.__enter__, route, lambda: work.__exit__(None, None, None)):
        contextvars.copy_context().run(step)

    assert "the events of tab '1'" in caplog.text


def test_a_forgotten_commit_is_reported_once(app, caplog):
    with app.unit_of_work() as work:
        save(work, Tab(id=1).note(1))

    [message] = caplog.messages
    assert "tab.noted of tab was discarded" in message


@pytest.mark.parametrize("kind", [orm.Session, IUnitOfWork])
@pytest.mark.parametrize("allow_commit", [False, True])
def test_commands_in_a_handler_under_the_tester(app, outbox_tester, caplog, kind, allow_commit):
    @app.subscriber("noting", allow_commit=allow_commit)
    def handle(event: Opened, given: kind):
        commands = commands_in(given)
        tab = commands.execute(load, lambda tab: tab.note(2), rule=LIMIT)
        with pytest.raises(BrokenRuleAggregateError):
            commands.execute(tab, lambda tab: tab.note(500), rule=LIMIT)
        assert not commands.try_execute(tab, lambda tab: tab.note(500), rule=LIMIT).is_satisfied
        assert commands.execute(tab, lambda tab: tab.note(3), rule=LIMIT).amounts == [1, 2, 3]
        if allow_commit:
            given.commit()
        Tab(id=7).note(1)

    with app.engine.connect() as connection, connection.begin() as transaction:
        outbox = outbox_tester(app, connection=connection)
        commit(app, Tab(id=1).note(1))
        outbox.deliver(Opened(aggregate_id="1"))
        noted = [event.amount for event in outbox.committed() if isinstance(event, Noted)]
        assert noted == connection.scalar(sa.select(tabs.c.amounts)) == [1, 2, 3]
        transaction.rollback()

    [message] = caplog.messages
    assert message.startswith("the events of tab '7' (tab.noted) are not")


def test_async_units_of_work_commands_and_a_retried_handler(app, caplog):
    engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
    async_app = new_app(engine)
    attempts = []

    @async_app.subscriber("noting")
    async def handle(event: Opened, work: AsyncUnitOfWork):
        tab = Tab(id=2).note(5)
        work.add(tab)  # before the handler has connected
        await commands_in(work).execute(tab, repository=AsyncTabs(work.session))
        attempts.append(tab)
        if len(attempts) == 1:
            raise RetryLater(dt.timedelta(milliseconds=1))

    async def main():
        async with async_app.lifespan():
            async with async_app.unit_of_work() as work:
                work.register(Tab(id=1).note(1), repository=AsyncTabs(work.session))
                Tab(id=7).note(1)
                await work.commit()
            await AsyncCommandExecutor(async_app.unit_of_work).execute(
                load, lambda tab: tab.collect_event(Opened(aggregate_id="1"))
            )
            await asyncio.to_thread(eventually, lambda: len(stored(app)[0]) == 2)

    asyncio.run(main())

    assert stored(app) == ([[1], [5]], [(1, 0), (2, 0), (1, 0)])
    [message] = [message for message in caplog.messages if "tab" in message.split()]
    assert message.startswith("the events of tab '7' (tab.noted) are not")


def commit_without_session(app, transactions, tab):
    with OutboxUnitOfWork(
        transactions=transactions,
        store=app.store,
        encoding=app.outbox.encoding,
        repositories={Tab: Tabs(transactions.connection)},
    ) as work:
        work.add(tab)
        work.commit()


def test_outbox_unit_of_work_rejects_a_repository_on_another_engine(app, tmp_path):
    other = new_app(sa.create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=sa.NullPool))
    transactions = SqlAlchemyTransactionOperations(other.engine)
    tabs.create(other.engine)

    with pytest.raises(UnitOfWorkError, match="events of tab would be committed separately"):
        transactions.execute(lambda: commit_without_session(app, transactions, Tab(id=1).note(1)))

    assert stored(app) == ([], [])
    with other.engine.connect() as connection:
        assert connection.execute(tabs.select()).all() == []


def test_outbox_unit_of_work_joins_the_repository(app):
    transactions = SqlAlchemyTransactionOperations(app.engine)

    def store(tab):
        commit_without_session(app, transactions, tab)
        if tab.id == 2:
            raise LookupError

    transactions.execute(lambda: store(Tab(id=1).note(1)))
    with pytest.raises(LookupError):
        transactions.execute(lambda: store(Tab(id=2).note(1)))

    assert len(stored(app)[1]) == 1


def test_outbox_unit_of_work_joins_the_repository_on_the_testers_engine(
    app, outbox_tester, tmp_path
):
    real = new_app(sa.create_engine(f"sqlite:///{tmp_path}/real.db", poolclass=sa.NullPool))
    outbox_tester(real, engine=app.engine)
    transactions = SqlAlchemyTransactionOperations(real.engine)

    transactions.execute(lambda: commit_without_session(real, transactions, Tab(id=1).note(1)))

    assert stored(app) == ([[1]], [(1, 0)])
