"""Every look-up accepts an event's ``aggregate_id``, which is text, for integer and UUID keys."""

import uuid

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_sqlalchemy import (
    Repository,
    SqlAlchemyAggregateVersionResolver,
    SqlAlchemyProjectionMaterializer,
    SqlAlchemyUnitsOfWork,
    Versioned,
)
from tests.support.sqlalchemy.databases import any_shop, shop
from tests.support.sqlalchemy.models import PREFIX, Booking, Happened

__all__ = ["any_shop", "shop"]


class Base(DeclarativeBase):
    pass


class WrappedUuid(sa.TypeDecorator):
    impl = sa.Uuid
    cache_ok = True


class PrefixedNumber(sa.TypeDecorator):
    """Text in Python, and an integer in the database."""

    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return int(value.removeprefix("no-"))

    def process_result_value(self, value, dialect):
        return f"no-{value}"


def keyed_by(name, key_type):
    class_body = {
        "__tablename__": f"{PREFIX}_{name}",
        "__annotations__": {"id": Mapped[object]},
        "id": mapped_column(key_type, primary_key=True, autoincrement=False),
    }
    return type(name, (Base, Versioned, AggregateRoot), class_body)


KEYS = {
    keyed_by("by_integer", sa.BigInteger): 7,
    keyed_by("by_uuid", sa.Uuid): uuid.UUID(int=7),
    keyed_by("by_uuid_text", sa.Uuid(as_uuid=False)): str(uuid.UUID(int=7)),
    keyed_by("by_wrapped_uuid", WrappedUuid): uuid.UUID(int=7),
}
Narrow = keyed_by("by_narrow_integer", sa.Integer)
Prefixed = keyed_by("by_prefixed", PrefixedNumber)


@attrs.frozen
class View:
    id: object


@pytest.fixture
def keyed_shop(any_shop):
    Base.metadata.create_all(any_shop.engine)
    with any_shop.sessions.begin() as session:
        session.add_all(kind(id=key) for kind, key in KEYS.items())
    yield any_shop
    Base.metadata.drop_all(any_shop.engine)


def test_aggregates_and_views_are_found_by_the_id_of_an_event(keyed_shop):
    for kind, key in KEYS.items():
        text = Happened(aggregate_id=key).aggregate_id
        resolver = SqlAlchemyAggregateVersionResolver(kind, keyed_shop.sessions)
        assert resolver.current_version(text) == 1
        with SqlAlchemyUnitsOfWork(keyed_shop.sessions)() as work:
            repository = Repository(kind, work.session)
            views = SqlAlchemyProjectionMaterializer(View, kind.__table__, work.session)
            assert repository.find_by_id(text) is work.get(kind, text) is work.get(kind, key)
            assert repository.exists_by_id(text)
            assert views.materialize(View(text), version=2)
            assert views.version_of(text) == 2
            assert views.remove(text)
            assert views.materialize(View(text), version=1)


def test_text_that_cannot_be_a_key_is_not_found(keyed_shop):
    for kind in KEYS:
        with SqlAlchemyUnitsOfWork(keyed_shop.sessions)() as work:
            repository = Repository(kind, work.session)
            views = SqlAlchemyProjectionMaterializer(View, kind.__table__, work.session)
            assert repository.find_by_id("7x") is None
            assert repository.current_version("7x") is None
            assert views.version_of("7x") is None
            assert not views.remove("7x")
            with pytest.raises(AggregateNotFoundError):
                work.get(kind, "7x")
            with pytest.raises(ValueError, match="'7x' is not a valid key"):
                views.materialize(View("7x"), version=1)


def test_a_number_that_the_column_cannot_hold_is_not_found(keyed_shop):
    with SqlAlchemyUnitsOfWork(keyed_shop.sessions)() as work:
        for text in (str(2**31), str(-(2**63) - 1), "9" * 30):
            views = SqlAlchemyProjectionMaterializer(View, Narrow.__table__, work.session)
            assert Repository(Narrow, work.session).find_by_id(text) is None
            assert Repository(Narrow, work.session).current_version(text) is None
            assert views.version_of(text) is None
            with pytest.raises(AggregateNotFoundError):
                work.get(Narrow, text)


def test_sqlite_finds_a_number_that_exceeds_the_declared_type(shop):
    Base.metadata.create_all(shop.engine)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        Repository(Narrow, work.session).save(Narrow(id=2**40))

        assert work.get(Narrow, str(2**40)).id == 2**40


def test_a_part_of_a_composite_key_may_be_text(any_shop):
    with SqlAlchemyUnitsOfWork(any_shop.sessions)() as work:
        bookings = Repository(Booking, work.session)
        bookings.save(booking := Booking(hotel="ritz", number=7))

        assert work.get(Booking, ("ritz", "7")) is booking
        assert bookings.current_version(("ritz", "7")) == 1


def test_a_type_that_converts_values_itself_receives_the_text(shop):
    Base.metadata.create_all(shop.engine)
    with SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        repository = Repository(Prefixed, work.session)
        repository.save(Prefixed(id="no-7"))

        assert repository.exists_by_id("no-7")
