"""Unit of work behavior that is specific to SQLAlchemy. The contract tests cover the rest."""

import gc
import weakref
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    CommitOutcomeUnknownError,
    ConcurrencyError,
    OutboxStoreError,
    UnitOfWorkError,
)
from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_local import InMemoryRepository, InMemoryTransactionOperations
from pragmatic_ddd_sqlalchemy.unit_of_work import SqlAlchemyUnitOfWork, SqlAlchemyUnitsOfWork
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import Booking, Lorry, Order, Ticket, Vehicle
from tests.support.sqlalchemy.shop import Shop

__all__ = ["any_shop", "shop"]


def test_a_unit_of_work_implements_the_port(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        port: IUnitOfWork = work
        port.add(Order.place("o1"))
        port.commit()

    assert shop.rows() == ["order.placed"]


def test_a_unit_of_work_that_has_ended_keeps_no_aggregate_alive(shop: Shop) -> None:
    shop.place("o1")
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        order = work.get(Order, "o1")
        order.pay()
        work.commit()
    known = weakref.ref(order)
    del order
    gc.collect()

    assert known() is None
    assert work.session is not None  # it is still here


def test_its_session_can_be_used_directly(shop: Shop) -> None:
    shop.place("o1", "o2")
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        for order in work.session.scalars(sa.select(Order)):
            order.pay()
        work.commit()

    assert shop.orders() == {"o1": (True, 2), "o2": (True, 2)}


def stale_order(shop: Shop) -> Order:
    """Return an order that another transaction has changed since it was loaded."""
    shop.place("o1")
    with shop.sessions() as session:
        late = session.get_one(Order, "o1")
        session.expunge(late)
    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    return late


def test_a_stale_version_is_a_concurrency_error_and_leaves_no_event(any_shop: Shop) -> None:
    late = stale_order(any_shop)
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        work.add(late)
        late.say_paid()
        with pytest.raises(ConcurrencyError) as refused:
            work.commit()
        assert refused.value.retryable
        assert len(late.triggered_events) == 0
        with pytest.raises(UnitOfWorkError):
            work.commit()

    assert any_shop.places()[1:] == [("order.paid", "o1", 2, 0)]


def test_a_stale_version_met_by_an_autoflush_is_a_concurrency_error_too(shop: Shop) -> None:
    late = stale_order(shop)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.add(late)
        late.pay()
        with pytest.raises(ConcurrencyError):
            work.get(Order, "o2")


def test_a_row_changed_since_the_snapshot_is_a_concurrency_error(any_shop: Shop) -> None:
    if any_shop.engine.dialect.name == "sqlite":
        pytest.skip("this database has one writer: the second transaction waits for the first")
    any_shop.place("o1")
    strict = any_shop.attached(
        sessionmaker(any_shop.engine.execution_options(isolation_level="SERIALIZABLE"))
        if any_shop.engine.dialect.name == "postgresql"
        else sessionmaker(any_shop.engine.execution_options(isolation_level="REPEATABLE READ"))
    )
    with SqlAlchemyUnitsOfWork(strict)() as work:
        late = work.get(Order, "o1")
        with any_shop.sessions.begin() as session:
            session.get_one(Order, "o1").pay()
        late.say_paid()
        with pytest.raises(ConcurrencyError):
            work.commit()


def test_a_row_deleted_by_others_is_a_concurrency_error(any_shop: Shop) -> None:
    if any_shop.engine.dialect.name == "sqlite":
        pytest.skip("this database has one writer: the second transaction waits for the first")
    any_shop.place("o1")
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        late = work.get(Order, "o1")
        late.say_paid()
        work.session.expire(late, ["version"])
        with any_shop.sessions.begin() as session:
            session.delete(session.get_one(Order, "o1"))
        with pytest.raises(ConcurrencyError):
            work.commit()


def test_a_loaded_aggregate_is_not_stored_as_a_new_one(any_shop: Shop) -> None:
    any_shop.place("o1")
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        order = work.get(Order, "o1")
        order.mark_new()
        order.pay()
        with pytest.raises(UnitOfWorkError, match=r"(?s)'o1' has version 1.*mark_new\(\) assigns"):
            work.commit()

    assert any_shop.orders() == {"o1": (False, 1)}
    assert any_shop.rows() == ["order.placed"]


def test_an_error_of_the_database_keeps_its_cause(any_shop: Shop) -> None:
    any_shop.place("o1")
    new = Order.place("o2")
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        work.add(new)
        work.add(Order.place("o1"))
        with pytest.raises(OutboxStoreError) as refused:
            work.commit()
        assert isinstance(refused.value.__cause__, sa.exc.IntegrityError)
    assert any_shop.rows() == ["order.placed"]

    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        work.add(new)
        work.commit()

    assert any_shop.places()[1:] == [("order.placed", "o2", 1, 0)]


def test_a_database_failure_is_an_outbox_store_error(shop: Shop) -> None:
    def refuse(*_: object) -> None:
        raise sa.exc.OperationalError("BEGIN", None, ConnectionRefusedError())

    sa.event.listen(shop.engine, "begin", refuse)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        with pytest.raises(OutboxStoreError):
            work.get(Order, "o1")
        work.add(Order.place("o1"))
        with pytest.raises(OutboxStoreError):
            work.commit()
    sa.event.remove(shop.engine, "begin", refuse)

    assert shop.rows() == []


def test_a_rollback_that_fails_hides_nothing_and_pools_no_broken_connection(shop: Shop) -> None:
    shop.place("o1")

    def refuse(_: object) -> None:
        raise sa.exc.OperationalError("ROLLBACK", None, ConnectionResetError())

    def fail() -> None:
        with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
            work.get(Order, "o1").pay()
            work.session.flush()
            sa.event.listen(shop.engine, "rollback", refuse, once=True)
            raise LookupError

    with pytest.raises(LookupError):
        fail()

    assert shop.orders() == {"o1": (False, 1)}
    assert shop.rows() == ["order.placed"]


def test_a_composite_key_is_a_tuple(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.add(Booking(hotel="ritz", number=7))  # type: ignore[call-arg]  # its id is made of them
        work.commit()
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        assert work.get(Booking, ("ritz", 7)).number == 7


def test_an_aggregate_of_a_sibling_class_is_not_found(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.add(Vehicle(id="v1"))
        work.commit()
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work, pytest.raises(AggregateNotFoundError):
        work.get(Lorry, "v1")


def test_an_ended_unit_of_work_rejects_get_and_add(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.add(Order.place("o1"))
        work.commit()
        with pytest.raises(UnitOfWorkError, match="ended"):
            work.get(Order, "o1")
        with pytest.raises(UnitOfWorkError, match="ended"):
            work.add(Order.place("o2"))

    assert shop.rows() == ["order.placed"]


def test_a_sessionmaker_without_an_outbox_is_rejected(shop: Shop) -> None:
    sessions = sessionmaker(shop.engine)
    with pytest.raises(UnitOfWorkError, match="attach"):
        SqlAlchemyUnitsOfWork(sessions)
    with pytest.raises(UnitOfWorkError, match="attach"):
        SqlAlchemyUnitOfWork(Session(shop.engine))


def test_the_connection_is_returned_to_the_pool_at_the_end(any_shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        assert work.session.get(Order, "o1") is None

    assert any_shop.engine.pool.checkedout() == 0  # type: ignore[attr-defined]  # a QueuePool


def test_an_async_sessionmaker_is_rejected(shop: Shop) -> None:
    sessions: Any = async_sessionmaker()
    shop.new_outbox().attach(sessions)

    with pytest.raises(UnitOfWorkError, match="AsyncSession"):
        SqlAlchemyUnitsOfWork(sessions)


def test_a_database_error_after_the_commit_is_an_unknown_outcome(shop: Shop) -> None:
    def query_missing_table(_session: Session) -> None:
        with shop.engine.connect() as connection:
            connection.exec_driver_sql("SELECT * FROM missing")

    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        sa.event.listen(work.session, "after_commit", query_missing_table)
        work.add(Order.place("o1"))
        with pytest.raises(CommitOutcomeUnknownError):
            work.commit()

    assert shop.rows() == ["order.placed"]


def test_an_id_that_cannot_be_an_integer_key_is_not_found(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work, pytest.raises(AggregateNotFoundError):
        work.get(Ticket, "seven")


class Voucher(AggregateRoot, name="test.voucher"):
    """Not mapped."""

    id: str


class Vouchers(InMemoryRepository[Voucher]):
    def __init__(self, session: Session) -> None:
        super().__init__(Voucher, InMemoryTransactionOperations())
        self.session = session


def test_an_unmapped_aggregate_is_found_only_from_registration_to_removal(shop: Shop) -> None:
    voucher = Voucher(id="v1", version=1)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        with pytest.raises(TypeError, match="is not mapped"):
            work.get(Voucher, "v1")
        work.register(voucher, repository=Vouchers(work.session))
        assert work.get(Voucher, "v1") is voucher
        work.remove(voucher)
        with pytest.raises(AggregateNotFoundError):
            work.get(Voucher, "v1")


def test_a_custom_repository_on_another_session_is_rejected(shop: Shop) -> None:
    with (
        shop.sessions() as other_session,
        SqlAlchemyUnitsOfWork(shop.sessions)() as work,
        pytest.raises(UnitOfWorkError, match="uses another session"),
    ):
        work.register(Voucher(id="v1"), repository=Vouchers(other_session))
