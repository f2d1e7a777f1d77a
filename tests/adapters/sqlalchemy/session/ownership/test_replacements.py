"""An edit form replaces children under their ids, and reorders the values of a unique key."""

import itertools

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, IUnitOfWork
from pragmatic_ddd_app import Versioned
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from tests.adapters.sqlalchemy.session.ownership.shop import (
    Line,
    Option,
    Order,
    Tag,
    invoices,
    line_tags,
    reviews,
    scans,
)


def replace_lines(skus, work: IUnitOfWork):
    """Give the order "b" the lines "1", "2" and so on."""
    tag = work.session.get(Tag, 1)
    work.get(Order, "b").lines = [
        Line(id=str(number), sku=sku, options=[Option(name=sku)], tags=[tag])
        for number, sku in enumerate(skus, start=1)
    ]


def stored(shop, line_id, column):
    return [value for key, value in shop.select(line_id, column) if key.isdigit()]


def test_replacements_can_take_their_unique_values_in_any_order(any_shop, caplog):
    for skus in itertools.permutations("wxyz", 3):
        any_shop.app.execute(replace_lines, "xyz")

        any_shop.app.execute(replace_lines, skus)

        assert stored(any_shop, Line.id, Line.sku) == list(skus)
        assert stored(any_shop, Option.line_id, Option.name) == list(skus)
        assert stored(any_shop, line_tags.c.line_id, line_tags.c.tag_id) == [1, 1, 1]
    assert not caplog.records


def test_a_replacement_can_exchange_its_value_with_a_stored_child(any_shop):
    def exchange(work: IUnitOfWork):
        order = work.get(Order, "b")
        kept = order.lines[0]
        kept.sku = "y"
        order.lines = [kept, Line(id="2", sku="x")]

    any_shop.app.execute(replace_lines, "xy")

    any_shop.app.execute(exchange)

    assert stored(any_shop, Line.id, Line.sku) == ["y", "x"]


@pytest.mark.parametrize(("before", "after"), [("xy", "wx"), ("xX", "xX"), ("xy", "Yz")])
def test_no_row_is_deleted_if_updates_are_enough(shop, deleted_lines, before, after):
    shop.app.execute(replace_lines, before)
    deleted_lines.clear()

    shop.app.execute(replace_lines, after)

    assert stored(shop, Line.id, Line.sku) == list(after)
    assert deleted_lines == []


@pytest.mark.parametrize("table", [scans, reviews, invoices], ids=str)
def test_an_exchange_does_not_lose_a_row_that_refers_to_a_child(any_shop, table):
    any_shop.app.execute(replace_lines, "xy")
    with any_shop.engine.begin() as connection:
        connection.execute(table.insert(), [{"id": 8, "line_id": "1"}, {"id": 9, "line_id": "2"}])

    with pytest.raises(RefusedByDatabaseError):
        any_shop.app.execute(replace_lines, "yx")

    assert stored(any_shop, table.c.line_id, table.c.id) == [8, 9]


def test_an_exchange_does_not_lose_a_row_that_the_models_do_not_declare(shop):
    line_id = sa.Column("line_id", sa.ForeignKey(Line.id, ondelete="CASCADE"))
    stamps = sa.Table("stamps", sa.MetaData(), line_id)
    shop.app.execute(replace_lines, "xy")
    with shop.engine.begin() as connection:
        stamps.create(connection)
        connection.execute(stamps.insert(), [{"line_id": "1"}, {"line_id": "2"}])

    try:
        with pytest.raises(RefusedByDatabaseError):
            shop.app.execute(replace_lines, "yx")

        assert shop.select(line_id) == [("1",), ("2",)]
    finally:
        stamps.drop(shop.engine)


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Genre(Base):
    __tablename__ = "genres"


track_genres = sa.Table(
    "track_genres",
    Base.metadata,
    sa.Column("track_id", sa.ForeignKey("tracks.id", ondelete="CASCADE")),
    sa.Column("genre_id", sa.ForeignKey("genres.id")),
)


class Track(Base):
    __tablename__ = "tracks"
    __table_args__ = (sa.Index("top_ten", "rank", unique=True, sqlite_where=sa.text("rank <= 10")),)
    album_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("albums.id"))
    position: orm.Mapped[int] = orm.mapped_column(unique=True)
    rank: orm.Mapped[int | None]
    genres = orm.relationship(Genre, secondary=track_genres, viewonly=True)


class Album(Base, Versioned, AggregateRoot, name="ownership.album"):
    __tablename__ = "albums"
    tracks = orm.relationship(Track, cascade="all, delete-orphan")


def replace_tracks(tracks, work: IUnitOfWork):
    work.get(Album, 1).tracks = tracks


@pytest.fixture
def music_shop(shop):
    Base.metadata.create_all(shop.engine)
    tracks = [Track(id=1, position=1, rank=11), Track(id=2, position=2, rank=12)]
    with shop.app.session() as session, session.begin():
        session.add_all([Album(id=1, tracks=tracks), Genre(id=1)])
    yield shop
    Base.metadata.drop_all(shop.engine)


def test_an_exchange_does_not_lose_a_link_that_the_session_only_reads(music_shop):
    with music_shop.engine.begin() as connection:
        connection.execute(track_genres.insert().values([(1, 1), (2, 1)]))

    with pytest.raises(RefusedByDatabaseError):
        music_shop.app.execute(replace_tracks, [Track(id=1, position=2), Track(id=2, position=1)])

    assert music_shop.select(*track_genres.c) == [(1, 1), (2, 1)]


def test_an_exchange_outside_a_partial_index_keeps_the_rows(music_shop):
    music_shop.app.execute(replace_tracks, [Track(id=1, rank=12), Track(id=2, rank=11)])

    assert music_shop.select(Track.position, Track.rank) == [(1, 12), (2, 11)]
