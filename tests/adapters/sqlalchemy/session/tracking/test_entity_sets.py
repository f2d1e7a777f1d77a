"""A flush that generates the id of an entity in a mapped set is reported."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_app import Application, Versioned
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Task(Base, Entity):
    __tablename__ = "tasks"
    story_id = orm.mapped_column(sa.ForeignKey("stories.id"))


class Note(Base, Entity):
    __tablename__ = "notes"
    __hash__ = object.__hash__
    __eq__ = object.__eq__
    story_id = orm.mapped_column(sa.ForeignKey("stories.id"))


class Story(Base, Versioned, AggregateRoot, name="sets.story"):
    __tablename__ = "stories"
    tasks: orm.Mapped[set[Task]] = orm.relationship(cascade="all, delete-orphan")
    notes: orm.Mapped[set[Note]] = orm.relationship(cascade="all, delete-orphan")


@pytest.fixture
def app(tmp_path, caplog):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/sets.db")
    metadata = sa.MetaData()
    app = Application.service("sets", engine, metadata=metadata, roles=[])
    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Story(id=1))
    misuse.logged_at.clear()
    caplog.clear()
    yield app
    app.shutdown()
    engine.dispose()


def codes(caplog):
    return [record.pragmatic_ddd_code for record in caplog.records]


def count(app, cls):
    with app.session() as session:
        return session.scalar(sa.select(sa.func.count(cls.id)))


@pytest.mark.parametrize("is_new", [False, True])
def test_a_set_that_cannot_find_a_member_is_reported_once(app, caplog, is_new):
    with app.unit_of_work() as work:
        story = Story() if is_new else work.get(Story, 1)
        work.add(story)
        for _ in range(2):
            story.tasks.add(Task())
            work.session.flush()

    assert codes(caplog) == ["set-member-hash-changed"]
    assert "Story.tasks" in caplog.text


@pytest.mark.parametrize(("name", "create"), [("tasks", lambda: Task(id=7)), ("notes", Note)])
def test_a_stable_hash_lets_a_child_be_discarded(app, caplog, name, create):
    child = create()
    with app.unit_of_work() as work:
        children = getattr(work.get(Story, 1), name)
        children.add(child)
        work.session.flush()
        children.discard(child)
        work.commit()

    assert (count(app, type(child)), codes(caplog)) == (0, [])


def test_ids_that_only_the_commit_generates_are_not_reported(app, caplog):
    with app.unit_of_work() as work:
        work.get(Story, 1).tasks.add(Task())
        work.commit()

    assert (count(app, Task), codes(caplog)) == (1, [])


@pytest.mark.parametrize("expires", [False, True])
def test_they_are_reported_if_a_plain_session_keeps_the_set(app, caplog, expires):
    with app.session() as session:
        session.expire_on_commit = expires
        story = session.get(Story, 1)
        story.tasks.add(Task())
        session.commit()

    assert codes(caplog) == ([] if expires else ["set-member-hash-changed"])


def test_an_intersection_with_another_set_keeps_the_new_children(app):
    with app.unit_of_work() as work:
        story = work.get(Story, 1)
        wanted = {Task()}
        story.tasks |= wanted
        work.session.flush()
        story.tasks &= wanted
        work.commit()

    assert count(app, Task) == 1
