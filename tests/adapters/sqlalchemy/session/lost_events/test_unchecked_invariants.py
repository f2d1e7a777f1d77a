"""A session without an outbox checks no invariants, so it may not store aggregates with any."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, invariant
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Versioned
from pragmatic_ddd_sqlalchemy import outbox_message
from tests.support.databases import EVERY_DATABASE, own_database


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Expense(Base):
    __tablename__ = "expenses"
    budget_id = orm.mapped_column(sa.ForeignKey("budgets.id"))
    amount: orm.Mapped[int]


class Budget(Base, Versioned, AggregateRoot, name="unchecked.budget"):
    __tablename__ = "budgets"
    ceiling: orm.Mapped[int] = orm.mapped_column(default=10)
    expenses = orm.relationship(Expense, cascade="all, delete-orphan")

    @invariant("over budget")
    def is_covered(self) -> bool:
        return sum(expense.amount for expense in self.expenses) <= self.ceiling


class Memo(Base, AggregateRoot, name="unchecked.memo"):
    __tablename__ = "memos"


def seeded(url):
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        session.add(Budget(id=1, expenses=[Expense(id=1, amount=5)]))
    outbox_message.create(engine)
    return engine


@pytest.fixture
def engine(tmp_path):
    return seeded(f"sqlite:///{tmp_path}/budgets.db")


def contents(engine):
    with engine.connect() as connection:
        return [connection.execute(table.select()).all() for table in Base.metadata.sorted_tables]


def insert(session):
    session.add(Budget(id=2))


def change_the_root(session):
    session.get_one(Budget, 1).ceiling = 0


def append_a_child(session):
    budget = session.get_one(Budget, 1)
    budget.expenses.append(Expense(id=2, amount=50))


def change_only_a_child(session):
    session.get_one(Expense, 1).amount = 50


def delete_only_a_child(session):
    session.delete(session.get_one(Expense, 1))


def release_a_savepoint(session):
    session.execute(sa.delete(Memo))  # SQLite's driver begins only before a write
    with session.begin_nested():
        change_the_root(session)
    session.begin_nested().rollback()


@pytest.mark.parametrize(
    "change",
    [
        insert,
        change_the_root,
        append_a_child,
        change_only_a_child,
        delete_only_a_child,
        release_a_savepoint,
    ],
)
def test_a_change_is_rejected(engine, change):
    before = contents(engine)

    with orm.Session(engine) as session:
        change(session)
        with pytest.raises(UnitOfWorkError, match="would not check the invariants of Budget"):
            session.commit()

    assert contents(engine) == before


@pytest.mark.parametrize("service", EVERY_DATABASE[1:])
def test_a_change_in_autocommit_is_rejected_before_it_is_written(service, tmp_path):
    with own_database(service, tmp_path) as url:
        engine = seeded(url).execution_options(isolation_level="AUTOCOMMIT")
        before = contents(engine)

        with orm.Session(engine) as session:
            change_only_a_child(session)
            with pytest.raises(UnitOfWorkError, match="would not check the invariants"):
                session.flush()

        assert contents(engine) == before


def assign_the_same_value(session):
    session.get_one(Budget, 1).ceiling = 10


def delete_the_root(session):
    session.delete(session.get_one(Budget, 1))


def roll_back(session):
    change_the_root(session)
    session.flush()
    session.rollback()


def roll_back_a_savepoint(session):
    savepoint = session.begin_nested()
    release_a_savepoint(session)
    savepoint.rollback()


def opt_out(session):
    session.info["pragmatic_ddd.handles_events"] = True
    change_the_root(session)


@pytest.mark.parametrize(
    "program", [assign_the_same_value, delete_the_root, roll_back, roll_back_a_savepoint, opt_out]
)
def test_a_commit_that_needs_no_check_succeeds(engine, program):
    with orm.Session(engine) as session:
        program(session)
        session.add(Memo(id=1))
        session.commit()

        assert session.get(Memo, 1) is not None
