"""A refresh leaves the other side of a two-way relationship, which may still store the change."""

import gc
import sys

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Versioned


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Edited(DomainEvent, name="discards.post.edited"):
    pass


class Tag(Base):
    __tablename__ = "tags"


class Cover(Base):
    __tablename__ = "covers"
    color = orm.mapped_column(sa.String(20))


class Section(Base):
    __tablename__ = "sections"
    post_id = orm.mapped_column(sa.ForeignKey("posts.id"))


post_tags = sa.Table(
    "post_tags",
    Base.metadata,
    sa.Column("post_id", sa.ForeignKey("posts.id")),
    sa.Column("tag_id", sa.ForeignKey("tags.id")),
)


class Post(Base, Versioned, AggregateRoot, name="discards.post"):
    __tablename__ = "posts"
    cover_id = orm.mapped_column(sa.ForeignKey("covers.id"))
    cover = orm.relationship(Cover, cascade="all, delete-orphan", single_parent=True)
    sections = orm.relationship(Section, backref="post", cascade="all, delete-orphan")
    tags = orm.relationship(Tag, backref="posts", secondary=post_tags)


@pytest.fixture
def app(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/posts.db")
    metadata = sa.MetaData()
    app = Application.service("blog", engine, metadata=metadata, events=[Edited], roles=[])
    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add_all([Post(id=1, sections=[Section()]), Tag(id=1)])
    yield app
    app.shutdown()
    engine.dispose()


def rows_and_events(app, table):
    with app.session() as session:
        row_count = session.scalar(sa.select(sa.func.count()).select_from(table))
    return row_count, app.store.backlog().pending


def test_a_link_that_the_other_side_stores_keeps_its_event(app):
    def tag_post(session: orm.Session):
        post = session.get_one(Post, 1)
        tag = session.get_one(Tag, 1)
        post.tags.append(tag)
        post.collect_event(Edited(aggregate_id="1"))
        session.refresh(post, ["tags"])

    app.execute(tag_post)

    assert rows_and_events(app, post_tags) == (1, 1)


def test_a_discarded_removal_loses_its_event(app):
    def remove_section(session: orm.Session):
        post = session.get_one(Post, 1)
        post.sections.pop()
        post.collect_event(Edited(aggregate_id="1"))
        session.refresh(post)

    app.execute(remove_section)

    assert rows_and_events(app, Section) == (1, 0)


@pytest.mark.parametrize("refreshes_root", [False, True])
def test_discarding_a_change_of_a_many_to_one_child_does_not_scan_the_session(app, refreshes_root):
    with app.session() as session, session.begin():
        session.add_all(Post(id=number, cover=Cover()) for number in range(2, 42))

    def count_calls(post_count):
        calls = []
        with app.session() as session:
            query = sa.select(Post).where(Post.id > 1).options(orm.selectinload(Post.cover))
            posts = session.scalars(query.limit(post_count)).all()
            post = posts[0]
            post.cover.color = "red"
            post.collect_event(Edited(aggregate_id=str(post.id)))
            previous = sys.getprofile()
            gc.disable()  # a collection would call finalizers
            sys.setprofile(lambda *_: calls.append(None))
            try:
                session.expire(post if refreshes_root else post.cover)
            finally:
                sys.setprofile(previous)
                gc.enable()
            session.commit()
        return len(calls)

    assert count_calls(2) >= count_calls(40)
    assert app.store.backlog().pending == 0
