"""State machines as inboxes on a database, where the version check replaces the inbox row."""

import datetime as dt
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.inbox import StateSubscriber, once_by_state
from pragmatic_ddd.errors import ConfigurationError, InboxUnavailableError, OutboxStoreError
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitsOfWork
from tests.support.sqlalchemy.models import Note, OrderPaid
from tests.support.sqlalchemy.shop import Shop, sqlite_shop


class Base(DeclarativeBase):
    pass


class Day(Base, AggregateRoot, name="test.inbox.day"):
    __tablename__ = "day"
    id: Mapped[dt.date] = mapped_column(primary_key=True)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with sqlite_shop(tmp_path) as shop:
        yield shop


def test_an_aggregate_without_a_version_is_rejected(shop: Shop) -> None:
    """Two deliveries at once would both find the state before, and both apply the event."""
    with shop.sessions.begin() as session:
        session.add(Note(id="n1"))
    applied: list[Note] = []
    subscriber: StateSubscriber[OrderPaid, Note] = once_by_state(
        SqlAlchemyUnitsOfWork(shop.sessions),
        Note,
        is_applied=lambda note, event: bool(applied),
        apply=lambda note, event: applied.append(note),
    )

    with pytest.raises(ConfigurationError, match=r"test\.note has no version"):
        subscriber(OrderPaid(aggregate_id="n1"))

    assert applied == []


@pytest.mark.parametrize("kind", [ConnectionError, LookupError])
def test_an_error_of_a_connector_is_an_outage(shop: Shop, kind: type[Exception]) -> None:
    subscriber: StateSubscriber[OrderPaid, Note] = once_by_state(
        SqlAlchemyUnitsOfWork(shop.sessions),
        Note,
        is_applied=lambda note, event: False,
        apply=lambda note, event: None,
    )
    shop.engine.dispose()

    @sa.event.listens_for(shop.engine, "do_connect")
    def refuse(*_: object) -> None:
        raise kind("no token")

    with pytest.raises(InboxUnavailableError, match="no token"):
        subscriber(OrderPaid(aggregate_id="n1"))


def test_an_id_that_cannot_be_bound_is_not_an_outage(shop: Shop) -> None:
    """Otherwise the event would wait for ever."""
    subscriber: StateSubscriber[OrderPaid, Day] = once_by_state(
        SqlAlchemyUnitsOfWork(shop.sessions),
        Day,
        is_applied=lambda day, event: False,
        apply=lambda day, event: None,
    )

    with pytest.raises(OutboxStoreError, match="only accepts Python date") as caught:
        subscriber(OrderPaid(aggregate_id="yesterday"))

    assert not isinstance(caught.value, InboxUnavailableError)
