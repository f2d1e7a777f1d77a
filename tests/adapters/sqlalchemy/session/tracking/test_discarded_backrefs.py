"""A refresh leaves the other side of a two-way relationship, which may still store the change."""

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
