"""No reload may discard a change of an aggregate that has unflushed events."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import Application, Versioned

REFUSAL = r"cannot discard a change of Post.*discards\.post\.edited.*session\.flush\(\)"


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Edited(DomainEvent, name="discards.post.edited"):
    pass


class Layout:
    """A mutable value of the application's own class."""

    columns = 1


class LayoutType(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value.columns

    def process_result_value(self, value, _dialect):
        layout = Layout()
        layout.columns = value
        return layout


class Author(Base):
    __tablename__ = "authors"


class Tag(Base):
    __tablename__ = "tags"


class Cover(Base):
    __tablename__ = "covers"
    color = orm.mapped_column(sa.String(20))


class Figure(Base):
    __tablename__ = "figures"
    section_id = orm.mapped_column(sa.ForeignKey("sections.id"))
    caption = orm.mapped_column(sa.String(20))


class Section(Base):
    __tablename__ = "sections"
    post_id = orm.mapped_column(sa.ForeignKey("posts.id"))
    text = orm.mapped_column(sa.String(20), default="old")
    figures = orm.relationship(Figure, cascade="all, delete-orphan")


class Reply(Base, Versioned, AggregateRoot, name="discards.reply"):
    __tablename__ = "replies"
    post_id = orm.mapped_column(sa.ForeignKey("posts.id"))


post_tags = sa.Table(
    "post_tags",
    Base.metadata,
    sa.Column("post_id", sa.ForeignKey("posts.id")),
    sa.Column("tag_id", sa.ForeignKey("tags.id")),
)


class Post(Base, Versioned, AggregateRoot, name="discards.post"):
    __tablename__ = "posts"
    title = orm.mapped_column(sa.String(20), default="old")
    views = orm.mapped_column(sa.Integer, default=0)
    keywords = orm.mapped_column(sa.JSON, default=list)
    layout = orm.mapped_column(LayoutType, default=Layout)
    author_id = orm.mapped_column(sa.ForeignKey("authors.id"))
    cover_id = orm.mapped_column(sa.ForeignKey("covers.id"))
    author = orm.relationship(Author)
    cover = orm.relationship(Cover, cascade="all, delete-orphan", single_parent=True)
    sections = orm.relationship(Section, backref="post", cascade="all, delete-orphan")
    tags = orm.relationship(Tag, backref="posts", secondary=post_tags)
    replies = orm.relationship(Reply, backref="post")

    def announce(self):
        self.collect_event(Edited(aggregate_id=str(self.id)))

    def rename(self):
        self.title = "new"
        self.announce()


def an_app(engine):
    return Application.service("blog", engine, metadata=sa.MetaData(), events=[Edited], roles=[])


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/posts.db")
    yield engine
    engine.dispose()


@pytest.fixture
def app(engine):
    """The posts 1 and 2 each have a cover, and a section with a figure, all with the same id."""
    app = an_app(engine)
    app.store.table.metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        author = Author(id=1)
        session.add(Tag(id=1))
        for key in (1, 2):
            section = Section(id=key, figures=[Figure(id=key)])
            session.add(Post(id=key, author=author, cover=Cover(id=key), sections=[section]))
    yield app
    app.shutdown()


@pytest.fixture
def session(app):
    with app.session() as session:
        yield session
        session.rollback()


@pytest.fixture
def post(session):
    """It is loaded completely, so that no lazy load flushes a change."""
    return session.get_one(Post, 1, options=[orm.selectinload("*")])


def stored(app, column=Post.title):
    """Return a column of the row with the id 1, and the number of events."""
    with app.session() as session:
        value = session.scalar(sa.select(column).where(column.class_.id == 1))
    return value, app.store.backlog().pending


def overwrite(session, statement):
    with session.no_autoflush:
        session.scalars(statement, execution_options={"populate_existing": True}).unique().all()


CALLS = {
    "refresh": lambda session, post: session.refresh(post),
    "refresh a column": lambda session, post: session.refresh(post, ["title"]),
    "refresh with a lock": lambda session, post: session.refresh(post, with_for_update=True),
    "expire": lambda session, post: session.expire(post),
    "expire a column": lambda session, post: session.expire(post, iter(["title"])),
    "expire_all": lambda session, _post: session.expire_all(),
}
QUERIES = {
    "select": sa.select(Post),
    "lock": sa.select(Post).with_for_update(),
    "other column": sa.select(Post).options(orm.load_only(Post.views)),
    "eager load": sa.select(Section).options(orm.joinedload("*")),
}
CHANGES = {
    "in place": lambda post: post.keywords.append("new"),
    "inside an object": lambda post: setattr(post.layout, "columns", 2),
    "child": lambda post: setattr(post.sections[0], "text", "new"),
    "grandchild": lambda post: setattr(post.sections[0].figures[0], "caption", "new"),
    "child without the key": lambda post: setattr(post.cover, "color", "red"),
    "added child": lambda post: post.sections.append(Section()),
    "removed child": lambda post: post.sections.pop(),
    "reference": lambda post: setattr(post, "author", None),
    "link": lambda post: post.tags.append(Tag()),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_that_would_discard_a_change_raises_and_has_no_effect(app, session, post, call):
    post.rename()

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        CALLS[call](session, post)
    session.commit()

    assert stored(app) == ("new", 1)


def test_a_command_that_discards_a_part_of_its_changes_stores_nothing(app):
    def rename(session: orm.Session):
        post = session.get_one(Post, 1)
        post.views = 1
        post.rename()
        session.refresh(post, ["title"])

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        app.execute(rename)

    assert stored(app, Post.views) == (0, 0)


@pytest.mark.parametrize("call", ["refresh", "expire_all"])
@pytest.mark.parametrize("change", CHANGES)
def test_every_kind_of_change_counts(session, post, change, call):
    post.announce()
    CHANGES[change](post)

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        CALLS[call](session, post)


@pytest.mark.parametrize(
    ("cls", "name"), [(Section, "text"), (Figure, "caption"), (Cover, "color")]
)
def test_a_call_on_a_child_counts(session, post, cls, name):
    child = session.get_one(cls, 1)
    setattr(child, name, "new")
    post.announce()

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.refresh(child)


@pytest.mark.parametrize("announcer_id", [1, 2])
def test_a_child_that_is_moved_by_its_key_counts_for_both_parents(session, announcer_id):
    announcer = session.get_one(Post, announcer_id)
    section = session.get_one(Section, 1)
    section.post_id = 2
    announcer.announce()

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.expire(section)


def test_a_stored_child_counts_for_the_new_aggregate_that_has_received_it(session, post):
    figure = post.sections[0].figures.pop()
    figure.caption = "new"
    sequel = Post(id=3, sections=[Section(figures=[figure])])
    sequel.announce()
    session.add(sequel)

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.expire(figure)


@pytest.mark.parametrize("is_key_expired", [False, True])
@pytest.mark.parametrize("is_own", [False, True])
def test_the_commit_finds_the_root_of_a_child_that_nothing_loaded_leads_to(
    app, session, is_own, is_key_expired
):
    post = session.get_one(Post, 1)
    figure = session.get_one(Figure, 1 if is_own else 2)
    if is_key_expired:
        session.expire(figure)
    figure.caption = "new"
    post.rename()

    session.expire(figure)

    if is_own:
        with pytest.raises(UnitOfWorkError, match=REFUSAL):
            session.commit()
    else:
        session.commit()
    assert stored(app) == (("old", 0) if is_own else ("new", 1))


@pytest.mark.parametrize("query", QUERIES)
def test_the_commit_raises_after_a_query_has_overwritten_a_change(app, session, post, query):
    post.rename()
    overwrite(session, QUERIES[query])

    for _ in range(2):
        with pytest.raises(UnitOfWorkError, match=REFUSAL):
            session.commit()
    session.rollback()
    assert stored(app) == ("old", 0)

    post.rename()
    session.commit()
    assert stored(app) == ("new", 1)


@pytest.mark.parametrize("change", CHANGES)
def test_a_query_can_overwrite_every_kind_of_change(session, post, change):
    CHANGES[change](post)
    post.announce()
    overwrite(session, sa.select(Post).options(orm.selectinload("*")))

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.commit()


def test_an_overwritten_change_shares_the_outcome_of_its_savepoint(session, post):
    with session.begin_nested() as savepoint:
        post.rename()
        overwrite(session, sa.select(Post))
        savepoint.rollback()
    session.commit()

    with session.begin_nested():
        post.rename()
        overwrite(session, sa.select(Post))
    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.commit()


# What correct programs write


@pytest.mark.parametrize("call", CALLS)
def test_a_flush_before_the_call_keeps_the_change_and_its_event(app, session, post, call):
    post.rename()
    session.flush()
    post.title = "discarded"

    CALLS[call](session, post)
    session.commit()

    assert stored(app) == ("new", 1)


def test_an_autoflush_before_the_query_keeps_the_change_and_its_event(app, session, post):
    post.rename()

    session.get_one(Post, 1, populate_existing=True)
    session.commit()

    assert stored(app) == ("new", 1)


def test_a_savepoint_undoes_a_change_and_its_event(app, session, post):
    with session.begin_nested() as savepoint:
        post.rename()
        savepoint.rollback()

    session.refresh(post)
    session.commit()

    assert stored(app) == ("old", 0)


@pytest.mark.parametrize("call", CALLS)
def test_a_call_that_discards_no_change_keeps_the_event(app, session, post, call):
    post.title = "old"
    post.announce()

    CALLS[call](session, post)
    post.rename()
    session.commit()

    assert stored(app) == ("new", 2)


@pytest.mark.parametrize("name", ["author", "sections", "views", "keywords", "layout"])
def test_an_unchanged_attribute_can_be_reloaded(app, session, post, name):
    session.execute(sa.text("""UPDATE posts SET keywords = '["by SQL"]'"""))
    session.autoflush = False
    post.rename()

    session.refresh(post, [name])
    session.commit()

    assert stored(app) == ("new", 1)


def test_a_value_that_cannot_be_compared_is_not_a_change(app, session, post):
    post.layout.render = lambda: None  # it can no longer be pickled
    session.flush()
    post.rename()

    session.refresh(post, ["layout"])
    session.commit()

    assert stored(app) == ("new", 1)


def test_the_changes_of_another_aggregate_can_be_discarded(app, session, post):
    other = session.get_one(Post, 2)
    other.sections[0].text = "discarded"
    other.title = "discarded"
    post.rename()

    session.refresh(other)
    session.commit()

    assert (other.title, other.sections[0].text) == ("old", "old")
    assert stored(app) == ("new", 1)


@pytest.mark.parametrize("is_query", [False, True])
def test_a_list_of_other_aggregates_is_not_a_change(app, session, post, is_query):
    session.add(Reply(id=1, post=post))
    post.announce()

    if is_query:
        overwrite(session, sa.select(Post))
    else:
        session.refresh(post)
    session.commit()

    assert stored(app, Reply.post_id) == (1, 1)


def test_a_command_can_remove_a_changed_aggregate_whose_columns_are_expired(app):
    with app.unit_of_work() as work:
        post = work.get(Post, 1)
        work.session.expire(post, ["views"])
        post.rename()
        work.remove(post)
        work.session.flush()
        work.commit()

    assert stored(app) == (None, 1)


def test_async_code_loads_a_relationship_but_cannot_discard_a_change(app, engine):
    async def rename():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async_app = an_app(async_engine)
        try:
            async with async_app, async_app.session() as session, session.begin():
                post = await session.get_one(Post, 1)
                post.rename()
                with pytest.raises(UnitOfWorkError, match=REFUSAL):
                    session.expire(post)
                with pytest.raises(UnitOfWorkError, match=REFUSAL):
                    await session.refresh(post)
                await session.refresh(post, ["author"])
                return post.author.id
        finally:
            await async_engine.dispose()

    assert asyncio.run(rename()) == 1
    assert stored(app) == ("new", 1)


@pytest.mark.parametrize("change", ["child", "grandchild"])
def test_a_changed_child_cannot_be_expunged_until_it_is_flushed(app, session, post, change):
    CHANGES[change](post)
    post.announce()

    with pytest.raises(UnitOfWorkError, match=REFUSAL):
        session.expunge(post.sections[0])
    session.flush()
    session.expunge(post.sections[0])
    session.commit()

    assert stored(app, Section.text if change == "child" else Figure.caption) == ("new", 1)
