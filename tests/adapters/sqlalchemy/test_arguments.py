"""Invalid constructor arguments are rejected immediately, with a short error message."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import scoped_session

from pragmatic_ddd.application.outbox.encoding import EventEncoding
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyUnitOfWork,
    SqlAlchemyUnitsOfWork,
    create_sqlite_engine,
    ddl,
    make_sqlite_safe,
    outbox_table,
    validate_schema,
)
from tests.support.databases import OutboxDatabase
from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.outboxes import outbox
from tests.support.sqlalchemy.shop import Shop

__all__ = ["outbox", "shop"]

_LONGEST_MESSAGE = 150


class Unmapped(AggregateRoot, name="test.unmapped"):
    pass


@pytest.mark.parametrize(
    ("name", "wrong", "problem"),
    [
        ("store", lambda shop: shop.engine, "<Engine object>: expected a SqlAlchemyOutboxStore"),
        ("encoding", lambda shop: shop.outbox.encoding.serializer, "expected an EventEncoding"),
        ("eager", lambda shop: shop.outbox, "missing announce, cancel, reserve"),
        ("eager", lambda _: ScriptedPublisher(), "expected an IEagerPath"),
    ],
)
def test_an_invalid_outbox_argument_is_named_at_construction(
    shop: Shop, name: str, wrong: Callable[[Shop], object], problem: str
) -> None:
    make: Callable[..., object] = SqlAlchemyOutbox
    parts = {"store": shop.outbox.store, "encoding": shop.outbox.encoding, "eager": shop.eager}

    with pytest.raises(TypeError, match=f"^{name} = .*{problem}") as refused:
        make(**parts | {name: wrong(shop)})

    assert len(str(refused.value)) < _LONGEST_MESSAGE


def test_an_invalid_serializer_is_rejected_before_the_first_commit(shop: Shop) -> None:
    registry: Any = shop.outbox.encoding.serializer

    with pytest.raises(TypeError, match=r"^serializer = <EventTypeRegistry object>: "):
        EventEncoding(serializer=registry.registry)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"table": "outbox_message"}, "^table = 'outbox_message': expected a Table$"),
        (
            {"transactions": print},
            "^transactions = .*: expected a SqlAlchemyTransactionOperations$",
        ),
        ({"horizon": 7200}, "^horizon = 7200: expected a timedelta$"),
    ],
)
def test_an_invalid_store_argument_is_named(
    shop: Shop, settings: dict[str, Any], problem: str
) -> None:
    with pytest.raises(TypeError, match=problem):
        SqlAlchemyOutboxStore(shop.engine, **settings)


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda shop, wrong: validate_schema(shop.engine, wrong), "^table = 30: expected a Table$"),
        (lambda _, wrong: ddl("sqlite", wrong), "^table = 30: expected a Table$"),
        (
            lambda shop, wrong: make_sqlite_safe(shop.engine, busy_timeout=wrong),
            "^busy_timeout = 30: expected a timedelta$",
        ),
    ],
)
def test_an_invalid_argument_is_named(
    shop: Shop, call: Callable[[Shop, Any], object], problem: str
) -> None:
    with pytest.raises(TypeError, match=problem):
        call(shop, 30)


def test_busy_timeout_must_be_a_timedelta(tmp_path: Path) -> None:
    seconds: Any = 30

    with pytest.raises(TypeError, match="busy_timeout = 30: expected a timedelta"):
        create_sqlite_engine(tmp_path / "shop.db", busy_timeout=seconds)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda shop: shop.engine,
        lambda shop: shop.sessions(),
        lambda shop: scoped_session(shop.sessions),
        lambda _: None,
    ],
)
def test_units_of_work_require_a_sessionmaker(shop: Shop, wrong: Callable[[Shop], Any]) -> None:
    with pytest.raises(TypeError, match=r"^sessions = .*: expected a sessionmaker$"):
        SqlAlchemyUnitsOfWork(wrong(shop))


def test_a_unit_of_work_requires_a_session(shop: Shop) -> None:
    engine: Any = shop.engine

    with pytest.raises(TypeError, match=r"^session = <Engine object>: expected a Session$"):
        SqlAlchemyUnitOfWork(engine)


def test_an_unmapped_aggregate_raises_type_error(shop: Shop) -> None:
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        with pytest.raises(TypeError, match=r"^aggregate_type: <class Unmapped> is not mapped: "):
            work.get(Unmapped, "a1")
        with pytest.raises(TypeError, match=r"^aggregate: <class Unmapped> is not mapped: "):
            work.register(Unmapped(id="a1"))


@pytest.mark.parametrize("wrong", [lambda shop: shop.outbox.store, lambda shop: shop.outbox])
def test_the_error_for_an_invalid_session_argument_is_short(
    shop: Shop, wrong: Callable[[Shop], Any]
) -> None:
    for call in (shop.outbox.attach, shop.outbox.recorder):
        with pytest.raises(TypeError, match=r"must be a session.*, got <.* object>$") as refused:
            call(wrong(shop))
        assert len(str(refused.value)) < _LONGEST_MESSAGE


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.store([a_message()]),
        lambda store: store.backlog(),
        lambda store: store.replay(["m"]),
    ],
)
def test_the_error_for_a_missing_table_says_how_to_create_it(
    outbox: OutboxDatabase, call: Callable[[SqlAlchemyOutboxStore], object]
) -> None:
    store = SqlAlchemyOutboxStore(outbox.engine, outbox_table(sa.MetaData(), name="forgotten"))

    with pytest.raises(
        OutboxStoreError,
        match=r"; table forgotten does not exist: create it with the statements from ddl\(\)$",
    ):
        call(store)
