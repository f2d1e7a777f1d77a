"""Shelves of books with backrefs, and the rooms, loans and files around them."""

import contextlib

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, Versioned
from tests.support.databases import EVERY_DATABASE

on_every_database = pytest.mark.parametrize("library", EVERY_DATABASE, indirect=True)
on_postgresql = pytest.mark.parametrize(
    "library", [pytest.param("postgresql", marks=pytest.mark.service("postgresql"))], indirect=True
)


class Base(orm.DeclarativeBase):
    type_annotation_map = {str: sa.String(40)}  # noqa: RUF012
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)


def _cascading(table):
    return orm.mapped_column(sa.ForeignKey(f"{table}.id", ondelete="CASCADE"), nullable=False)


class Room(Base, Versioned, AggregateRoot, name="ownership.room"):
    __tablename__ = "rooms"
    portraits = orm.relationship("Author", secondary="portraits")


portraits = sa.Table(
    "portraits",
    Base.metadata,
    sa.Column("room_id", sa.ForeignKey("rooms.id")),
    sa.Column("author_id", sa.ForeignKey("authors.id")),
)


class Author(Base, Versioned, AggregateRoot, name="ownership.author"):
    __tablename__ = "authors"
    books = orm.relationship("Book", back_populates="author")
    contracts = orm.relationship("Contract", cascade="all")
    drafts = orm.relationship(
        "Draft", cascade="all, delete-orphan", lazy="dynamic", backref="author"
    )


class Contract(Base, Versioned, AggregateRoot, name="ownership.contract"):
    __tablename__ = "contracts"
    author_id = orm.mapped_column(sa.ForeignKey("authors.id"))


class Draft(Base):
    __tablename__ = "drafts"
    author_id = orm.mapped_column(sa.ForeignKey("authors.id"))


class Shelf(Base, Versioned, AggregateRoot, name="ownership.shelf"):
    __tablename__ = "shelves"
    room_id = _cascading("rooms")
    name: orm.Mapped[str | None]
    books = orm.relationship(
        "Book",
        cascade="all, delete-orphan",
        back_populates="shelf",
        order_by="Book.id",
        passive_deletes=True,
    )


class Book(Base):
    __tablename__ = "books"
    shelf_id = _cascading("shelves")
    author_id = orm.mapped_column(sa.ForeignKey("authors.id"))
    title: orm.Mapped[str | None]
    shelf = orm.relationship(Shelf, back_populates="books")
    author = orm.relationship(Author, back_populates="books")


class Loan(Base):
    __tablename__ = "loans"
    book_id = _cascading("books")
    term = orm.mapped_column(sa.Interval)
    state = orm.mapped_column(sa.Enum("open", native_enum=False))


class Bookmark(Base):
    """It prevents the deletion of its book."""

    __tablename__ = "bookmarks"
    book_id = orm.mapped_column(sa.ForeignKey("books.id"))


class File(Base):
    __tablename__ = "files"
    book_id = _cascading("books")
    content = orm.mapped_column(sa.LargeBinary(2**24))


class Sign(Base):
    __tablename__ = "signs"
    shelf_id = _cascading("shelves")


class NumberAsText(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return int(value)

    def process_result_value(self, value, _dialect):
        return str(value)


class Card(Base, Versioned, AggregateRoot, name="ownership.card"):
    """Its id is text, which its stamps hold as a number."""

    __tablename__ = "cards"
    id = orm.mapped_column(NumberAsText, primary_key=True)
    stamps = orm.relationship("Stamp", cascade="all, delete-orphan", order_by="Stamp.id")


class Stamp(Base):
    __tablename__ = "stamps"
    card_id = orm.mapped_column(sa.Integer, sa.ForeignKey("cards.id"))


@attrs.frozen
class Library:
    """Shelf 1 has the books 11 and 12, and shelf 2 has book 21. Each is in its own room."""

    engine: sa.Engine
    app: Application

    def fill(self):
        for cls in (Room, Author):
            self.insert(cls, [1, 2], version=1)
        for shelf_id, book_ids in {1: [11, 12], 2: [21]}.items():
            self.insert(Shelf, [shelf_id], version=1, room_id=shelf_id, name=f"shelf {shelf_id}")
            self.insert(Book, book_ids, shelf_id=shelf_id)

    def insert(self, cls, ids, **values):
        with self.engine.begin() as connection:
            connection.execute(cls.__table__.insert(), [{"id": key, **values} for key in ids])

    def sql(self, *statements):
        with self.engine.begin() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def stored(self, attribute):
        with self.engine.connect() as connection:
            return dict(connection.execute(sa.select(attribute.class_.id, attribute)).all())

    @contextlib.contextmanager
    def command(self):
        with self.app.unit_of_work() as work:
            yield work
            work.commit()


SHELVED = {11: 1, 12: 1, 21: 2}


def ids(work, cls):
    return work.session.scalars(sa.select(cls.id).order_by(cls.id)).all()
