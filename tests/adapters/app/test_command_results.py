"""What a command leaves in its aggregate: nothing if it is refused, and all of it otherwise."""

import asyncio
import dataclasses

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem
from pragmatic_ddd.errors import BrokenRuleAggregateError, EventSerializationError
from pragmatic_ddd_app import Application, AsyncCommandExecutor, AsyncRepository, commands_in
from pragmatic_ddd_sqlalchemy import Repository, Versioned
from tests.adapters.app.shop import column
from tests.support.databases import EVERY_DATABASE, own_database


class Packed(DomainEvent, name="crate.packed"):
    weight: float


@dataclasses.dataclass
class Size:
    height: int


class Base(orm.DeclarativeBase):
    pass


class Label(Base):
    __tablename__ = "labels"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    box_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("boxes.id"))


class Box(Base):
    __tablename__ = "boxes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    crate_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("crates.id"))
    weight: orm.Mapped[int]
    labels: orm.Mapped[list[Label]] = orm.relationship(cascade="all, delete-orphan")


class Scan(Base):
    __tablename__ = "scans"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    crate_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("crates.id"))


class Crate(Base, Versioned, AggregateRoot, name="crate"):
    __tablename__ = "crates"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    total: orm.Mapped[int]
    log: orm.Mapped[list[int]] = orm.mapped_column(sa.JSON)
    size: orm.Mapped[Size] = orm.composite(orm.mapped_column("height"))
    stamp: orm.Mapped[int | None] = orm.mapped_column(onupdate=sa.text("7"))
    instructions: orm.Mapped[str | None] = orm.mapped_column(sa.Text, deferred=True)
    boxes: orm.Mapped[list[Box]] = orm.relationship(
        cascade="all, delete-orphan", backref="crate", order_by=Box.id
    )
    scans: orm.Mapped[list[Scan]] = orm.relationship(lazy="raise")

    def pack(self, weight):
        self.boxes.append(Box(weight=weight, labels=[Label()]))
        self.log.append(weight)
        self.size = Size(self.size.height + 1)
        self.collect_event(Packed(aggregate_id=self.id, weight=weight))
        return self

    def trigger_data_sync_hook(self):
        self.total = sum(box.weight for box in self.boxes)


HEAVY = MessageCode("crate.heavy", "at most 100")
BY_BOXES = EntityRule[Crate](
    RuleItem(HEAVY, lambda crate: sum(box.weight for box in crate.boxes) <= 100)
)
BY_TOTAL = EntityRule[Crate](RuleItem(HEAVY, lambda crate: crate.total <= 100))


def new_app(engine, **arguments):
    return Application.service(
        "shop", engine, metadata=Base.metadata, events=[Packed], roles=[], **arguments
    )


@pytest.fixture
def backend():
    return "sqlite"


@pytest.fixture
def app(backend, tmp_path):
    with own_database(backend, tmp_path) as url:
        app = new_app(sa.create_engine(url, poolclass=sa.NullPool))
        Base.metadata.create_all(app.engine)
        yield app


def new_crate():
    return Crate(id=1, total=0, log=[], size=Size(0)).pack(1).pack(2)


def load(work):
    return work.get(Crate, 1)


def overload(crate):
    crate.boxes[1].weight += 10
    crate.boxes[1].labels.clear()
    del crate.boxes[0]
    crate.size.height += 10
    crate.was_overloaded = True
    crate.pack(500)


def check_stored(app, weights):
    with app.unit_of_work() as work:
        crate = load(work)
        assert [box.weight for box in crate.boxes] == crate.log == weights
        assert all(box.labels for box in crate.boxes)
        assert (crate.total, crate.size) == (sum(weights), Size(len(weights)))
    assert len(column(app.engine, "SELECT 1 FROM outbox_message")) == len(weights)


@pytest.mark.parametrize("rule", [BY_BOXES, BY_TOTAL], ids=["before_hook", "after_hook"])
@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("origin", ["new", "loaded", "detached"])
def test_a_refused_command_leaves_nothing_for_the_next(app, caplog, origin, is_joined, rule):
    commands = CommandExecutor(app.unit_of_work)
    crate = new_crate() if origin == "new" else commands.execute(new_crate())

    def find(work):
        nonlocal crate
        if origin == "loaded":
            crate = load(work)
        return crate

    with app.session() as session:
        if is_joined:
            commands = commands_in(session)
        assert not commands.try_execute(find, overload, rule=rule).is_satisfied
        with pytest.raises(BrokenRuleAggregateError):
            commands.execute(find, overload, rule=rule)
        assert not hasattr(crate, "was_overloaded")
        commands.execute(crate, lambda crate: crate.pack(3), rule=rule)
        session.commit()

    check_stored(app, [1, 2, 3])
    assert not caplog.text


@pytest.mark.parametrize("is_new", [False, True])
def test_a_command_that_fails_after_its_flush_is_undone(app, is_new):
    commands = CommandExecutor(app.unit_of_work)
    crate = new_crate() if is_new else commands.execute(new_crate())

    def fail_late(crate):
        overload(crate)
        crate.collect_event(Packed(aggregate_id="1", weight=float("nan")))

    with pytest.raises(EventSerializationError):
        commands.execute(crate, fail_late)
    commands.execute(crate, lambda crate: crate.pack(3))

    check_stored(app, [1, 2, 3])


@pytest.mark.parametrize("has_repository", [False, True])
def test_rules_are_checked_again_before_the_write_and_only_after_a_change(app, has_repository):
    seen = []

    def look(crate):
        seen.append((crate.total, crate.is_new))
        return True

    crate = new_crate()
    for _ in range(2):
        with app.unit_of_work() as work:
            repository = Repository(Crate, work.session) if has_repository else None
            work.register(crate, rule=EntityRule(RuleItem(HEAVY, look)), repository=repository)
            work.commit()

    assert seen == [(0, True), (3, True), (3, False)]


def test_a_hook_that_a_later_rule_triggers_invalidates_the_earlier_rules(app):
    commands = CommandExecutor(app.unit_of_work)
    commands.execute(new_crate())
    querying = RuleItem(
        MessageCode("crate.bare", "needs a label"), lambda crate: bool(crate.boxes[0].labels)
    )

    with pytest.raises(BrokenRuleAggregateError):
        commands.execute(load, lambda crate: crate.pack(500), rule=EntityRule(*BY_TOTAL, querying))


def check_whole(crate):
    assert [len(box.labels) for box in crate.boxes] == [1] * len(crate.log)
    assert {"scans", "instructions"} <= sa.inspect(crate).unloaded


@pytest.mark.parametrize("backend", EVERY_DATABASE)
def test_the_result_is_readable_even_if_sessions_expire_on_commit(app):
    expiring = new_app(app.engine, sessions=orm.sessionmaker(app.engine))
    commands = CommandExecutor(expiring.unit_of_work)
    commands.execute(new_crate())
    statements = []
    sa.event.listen(app.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    crate = commands.execute(load, lambda crate: crate.pack(3))

    check_whole(crate)
    assert crate.stamp == 7
    assert sum("FROM labels" in statement for statement in statements) == 1


def test_async_code_gets_the_whole_aggregate(app):
    CommandExecutor(app.unit_of_work).execute(new_crate())
    url = app.engine.url.set(drivername="sqlite+aiosqlite")
    async_app = new_app(create_async_engine(url, poolclass=sa.NullPool))

    async def main():
        async with async_app.unit_of_work() as work:
            crate = await work.get(Crate, 1)
            check_whole(crate)
            with pytest.raises(BrokenRuleAggregateError):
                await commands_in(work).execute(crate, overload, rule=BY_TOTAL)
            check_whole(crate)
        async with async_app.session() as session:
            check_whole(await AsyncRepository(Crate, session).find_by_id(1))
        async with async_app.session() as session:
            check_whole(await commands_in(session).execute(load))
        check_whole(await AsyncCommandExecutor(async_app.unit_of_work).execute(load))

    asyncio.run(main())


class AddingFirst(Repository):
    def save(self, aggregate):
        self.session.add(aggregate)
        aggregate.trigger_data_sync_hook()
        self.session.flush()


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("kind", [None, Repository, AddingFirst])
def test_a_uniqueness_rule_does_not_find_its_own_aggregate_after_the_hook(app, kind, is_joined):
    with app.unit_of_work() as work:
        is_first = RuleItem(HEAVY, lambda _: work.session.scalar(sa.select(Crate.id)) is None)
        repository = kind and kind(Crate, work.session)
        submit = commands_in(work).execute if is_joined else work.register
        submit(new_crate(), rule=EntityRule(is_first), repository=repository)
        work.commit()

    check_stored(app, [1, 2])
