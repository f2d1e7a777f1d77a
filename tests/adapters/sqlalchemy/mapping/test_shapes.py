"""Single children, and collections and unions of value objects. The model test combines them."""

from __future__ import annotations

import dataclasses
import enum
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm.exc import DetachedInstanceError

from pragmatic_ddd import AggregateRoot, DomainError, Entity, IUnitOfWork, invariant
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType, map_aggregate
from tests.support.durable.service import on_every_database, on_postgresql, rows


@dataclasses.dataclass(frozen=True)
class BranchId:
    value: uuid.UUID


@attrs.frozen
class Hold:
    book: str


class Role(enum.Enum):
    READER = "reader"


@dataclasses.dataclass(frozen=True)
class Active:
    pass


@dataclasses.dataclass(frozen=True)
class Blocked:
    reason: str


class Photo(Entity):
    """Its id is that of its card."""

    id: int | None = None
    size: int


class Card(Entity):
    id: int | None = None
    number: int
    photo: Photo | None = None


class Patron(AggregateRoot, name="mapping.patron"):
    id: int
    card: Card
    state: Active | Blocked = Active()
    holds: dict[BranchId, set[Hold]] = attrs.field(factory=dict)
    roles: list[Role] = attrs.field(factory=list)
    extras: dict[str, Any] = attrs.field(factory=dict)

    @invariant("the photo is too large")
    def has_small_photo(self):
        return self.card.photo is None or self.card.photo.size < 10


def json_column(name, annotation):
    return sa.Column(name, ValueObjectType(ValueCodecs().codec(annotation)), nullable=False)


NORTH = BranchId(uuid.UUID(int=1))
metadata = sa.MetaData()
patrons = sa.Table(
    "patrons",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("version", sa.Integer, nullable=False),
    json_column("state", Active | Blocked),
    json_column("holds", dict[BranchId, set[Hold]]),
    json_column("roles", list[Role]),
    json_column("extras", dict[str, Any]),
)
cards = sa.Table(
    "cards",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("patron_id", sa.ForeignKey("patrons.id"), nullable=False, unique=True),
    sa.Column("number", sa.Integer, nullable=False),
)
photos = sa.Table(
    "photos",
    metadata,
    sa.Column("id", sa.ForeignKey("cards.id"), primary_key=True),
    sa.Column("size", sa.Integer, nullable=False),
)
map_aggregate(Patron, patrons, children={Card: cards, Photo: photos})


@pytest.fixture
def edit(new_engine, database):
    """Store a patron, and return a function that changes it and loads it again."""
    metadata.create_all(database, [patrons, cards, photos])
    with database.begin() as connection:
        for table in (photos, cards, patrons):
            connection.execute(sa.delete(table))
    app = Application.service("lending", new_engine(), metadata=metadata, roles=[])
    with app.unit_of_work() as work:
        work.add(Patron(id=1, card=Card(number=1, photo=Photo(size=1))))
        work.commit()

    def command(change: object, work: IUnitOfWork) -> None:
        change(work.get(Patron, 1))

    def run(change):
        app.execute(command, change)
        with app.session() as session:
            return session.get_one(Patron, 1)

    return run


@on_every_database
def test_collections_are_stored_when_they_change_in_place(edit):
    def change(patron):
        patron.state = Blocked("late")
        patron.holds[NORTH] = {Hold("a")}
        patron.roles.append(Role.READER)
        patron.extras["floor"] = [1]

    edit(change)
    edit(lambda patron: patron.holds[NORTH].add(Hold("b")))
    patron = edit(lambda patron: patron.holds[NORTH].add(Hold("b")))

    assert patron.state == Blocked("late")
    assert patron.holds == {NORTH: {Hold("a"), Hold("b")}}
    assert (patron.roles, patron.extras) == ([Role.READER], {"floor": [1]})
    assert patron.version == 3


@on_every_database
def test_a_single_child_is_replaced_and_deleted_with_its_own_child(edit, database, caplog):
    patron = edit(lambda patron: setattr(patron.card, "photo", Photo(size=2)))
    assert (patron.version, rows(database, "SELECT size FROM photos")) == (2, [(2,)])

    patron = edit(lambda patron: setattr(patron, "card", Card(number=2, photo=patron.card.photo)))
    assert (patron.version, patron.card.number, patron.card.photo.size) == (3, 2, 2)

    patron = edit(lambda patron: setattr(patron, "card", Card(number=3)))
    assert (patron.version, patron.card.photo) == (4, None)
    assert rows(database, "SELECT number FROM cards") == [(3,)]
    assert rows(database, "SELECT size FROM photos") == []
    assert not caplog.text


def test_a_change_in_a_single_child_checks_the_invariants(edit):
    with pytest.raises(DomainError, match="too large"):
        edit(lambda patron: setattr(patron.card.photo, "size", 10))


@pytest.mark.parametrize("key", [NORTH.value, str(NORTH.value)])
def test_a_key_that_is_not_the_typed_id_is_rejected(key):
    codec = ValueCodecs().codec(dict[BranchId, int])

    assert codec.to_json({NORTH: 1}) == {str(NORTH.value): 1}
    with pytest.raises(ValueError, match="expected a BranchId"):
        codec.to_json({key: 1})


def test_an_uncommitted_change_in_place_does_not_stay_readable(edit, new_engine):
    app = Application.service("lending", new_engine(), metadata=metadata, roles=[])
    with app.unit_of_work() as work:
        patron = work.get(Patron, 1)
        patron.roles.append(Role.READER)

    with pytest.raises(DetachedInstanceError):
        _ = patron.roles


@on_postgresql
@pytest.mark.filterwarnings("error")
def test_two_commands_can_replace_the_same_child(edit):
    numbers = []

    def replace(patron):
        numbers.append(patron.card.number)
        if numbers == [1]:  # a thread, because a command in this one would join
            with ThreadPoolExecutor() as rival:
                rival.submit(edit, lambda other: setattr(other, "card", Card(number=2))).result()
        patron.card = Card(number=3)

    assert edit(replace).card.number == 3
    assert numbers == [1, 2]
