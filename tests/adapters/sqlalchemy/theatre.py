"""Aggregates with every kind of child relationship, in the shop's database."""

from collections.abc import Iterator

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, WriteOnlyMapped, mapped_column, relationship

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork, SqlAlchemyUnitsOfWork, Versioned
from tests.support.sqlalchemy.models import PREFIX
from tests.support.sqlalchemy.shop import Shop

OWNED = "all, delete-orphan"


class Base(DeclarativeBase):
    pass


class Row(Base):
    __abstract__ = True

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    text: Mapped[str] = mapped_column(sa.String(50), default="")


def _references(table: str) -> Mapped[int | None]:
    return mapped_column(sa.ForeignKey(f"{PREFIX}_{table}.id"))


class Poster(Row):
    __tablename__ = f"{PREFIX}_poster"


class Tag(Row):
    __tablename__ = f"{PREFIX}_tag"

    shows: Mapped[list["Show"]] = relationship(
        secondary=f"{PREFIX}_show_tag", back_populates="tags"
    )


class Extra(Row):
    __tablename__ = f"{PREFIX}_extra"

    seat_id: Mapped[int | None] = _references("seat")


class Seat(Row):
    __tablename__ = f"{PREFIX}_seat"

    show_id: Mapped[int | None] = _references("show")
    sold_at_id: Mapped[int | None] = _references("venue")
    show: Mapped["Show"] = relationship(back_populates="seats")
    extras: Mapped[list[Extra]] = relationship(cascade=OWNED)


class Remark(Row):
    __tablename__ = f"{PREFIX}_remark"

    show_id: Mapped[int | None] = _references("show")


class Review(Row):
    __tablename__ = f"{PREFIX}_review"

    show_id: Mapped[int | None] = _references("show")


class Scan(Row):
    __tablename__ = f"{PREFIX}_scan"

    show_id: Mapped[int | None] = _references("show")


class Show(Row, Versioned, AggregateRoot, name="test.show"):
    __tablename__ = f"{PREFIX}_show"

    venue_id: Mapped[int | None] = _references("venue")
    poster_id: Mapped[int | None] = _references("poster")
    venue: Mapped["Venue"] = relationship(back_populates="shows")
    poster: Mapped[Poster] = relationship(cascade=OWNED, single_parent=True)
    seats: Mapped[list[Seat]] = relationship(cascade=OWNED, back_populates="show")
    remarks: Mapped[list[Remark]] = relationship()
    reviews: Mapped[list[Review]] = relationship(cascade=OWNED, info={"pragmatic_ddd.child": False})
    scans: WriteOnlyMapped[Scan] = relationship(cascade=OWNED, passive_deletes=True)
    tags: Mapped[list[Tag]] = relationship(secondary=f"{PREFIX}_show_tag", back_populates="shows")


class Venue(Row, Versioned, AggregateRoot, name="test.venue"):
    __tablename__ = f"{PREFIX}_venue"

    shows: Mapped[list[Show]] = relationship(back_populates="venue")
    sold_seats: Mapped[list[Seat]] = relationship()


class Entry(Row):
    __tablename__ = f"{PREFIX}_entry"

    guest_book_id: Mapped[int | None] = _references("guest_book")


class GuestBook(Row, AggregateRoot, name="test.guest_book"):
    """Without a version."""

    __tablename__ = f"{PREFIX}_guest_book"

    entries: Mapped[list[Entry]] = relationship(cascade=OWNED)


sa.Table(
    f"{PREFIX}_show_tag",
    Base.metadata,
    sa.Column("show_id", sa.ForeignKey(Show.id), primary_key=True),
    sa.Column("tag_id", sa.ForeignKey(Tag.id), primary_key=True),
)


@attrs.frozen
class Theatre:
    """Show 1, which has one child of each kind, the empty show 2, and their venue."""

    shop: Shop

    def work(self) -> SqlAlchemyUnitOfWork:
        return SqlAlchemyUnitsOfWork(self.shop.sessions)()

    def versions(self, kind: type[Show | Venue] = Show) -> list[int]:
        with self.shop.engine.connect() as connection:
            return list(connection.scalars(sa.select(kind.version).order_by(kind.id)))


@pytest.fixture
def theatre(shop: Shop) -> Iterator[Theatre]:
    yield from _theatre_in(shop)


@pytest.fixture
def any_theatre(any_shop: Shop) -> Iterator[Theatre]:
    yield from _theatre_in(any_shop)


def _theatre_in(shop: Shop) -> Iterator[Theatre]:
    with shop.engine.begin() as connection:
        Base.metadata.create_all(connection)
    try:
        with shop.sessions.begin() as session:
            show = Show(
                id=1,
                text="Hamlet",
                poster=Poster(id=1),
                seats=[Seat(id=1, sold_at_id=1, extras=[Extra(id=1)])],
                remarks=[Remark(id=1)],
                tags=[Tag(id=1)],
            )
            session.add_all([Venue(id=1, shows=[show, Show(id=2)]), Tag(id=2)])
        yield Theatre(shop)
    finally:
        if shop.engine.name != "sqlite":
            Base.metadata.drop_all(shop.engine)


def edit(row, text="edited"):
    row.text = text


def link_from_tag(show, session):
    tag = session.get(Tag, 2)
    tag.shows.append(show)


CHANGES = {
    "child added": lambda show, _: show.seats.append(Seat(id=2)),
    "child added by its backref": lambda show, session: session.add(Seat(id=2, show=show)),
    "child added by its foreign key": lambda _, session: session.add(Seat(id=2, show_id=1)),
    "child removed": lambda show, _: show.seats.clear(),
    "child deleted": lambda _, session: session.delete(session.get(Seat, 1)),
    "child edited": lambda show, _: edit(show.seats[0]),
    "grandchild added": lambda show, _: show.seats[0].extras.append(Extra(id=2)),
    "grandchild edited": lambda show, _: edit(show.seats[0].extras[0]),
    "grandchild loaded directly": lambda _, session: edit(session.get(Extra, 1)),
    "many-to-one child edited": lambda show, _: edit(show.poster),
    "child without cascade added": lambda show, _: show.remarks.append(Remark(id=2)),
    "child without cascade edited": lambda show, _: edit(show.remarks[0]),
    "write-only child added": lambda show, _: show.scans.add(Scan(id=1)),
    "link added": lambda show, session: show.tags.append(session.get(Tag, 2)),
    "link added by its backref": link_from_tag,
    "link removed": lambda show, _: show.tags.clear(),
}

NO_CHANGES = {
    "children read": lambda show, _: show.seats[0].extras,
    "same value assigned": lambda show, _: edit(show.seats[0], ""),
    "child added and removed": lambda show, _: (show.seats.append(Seat(id=2)), show.seats.pop()),
    "linked row edited": lambda show, _: edit(show.tags[0]),
    "referenced aggregate edited": lambda show, _: edit(show.venue),
    "excluded relationship": lambda show, _: show.reviews.append(Review(id=1)),
    "unloaded relationship without cascade": lambda _, session: edit(session.get(Remark, 1)),
}
