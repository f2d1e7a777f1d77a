"""A mapped set rejects an entity whose hash a flush would change."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_app import Application, Versioned
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS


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


class Label(Base, Entity):
    __tablename__ = "labels"
    id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    story_id = orm.mapped_column(sa.ForeignKey("stories.id"))


class Story(Base, Versioned, AggregateRoot, name="sets.story"):
    __tablename__ = "stories"
    tasks: orm.Mapped[set[Task]] = orm.relationship(cascade="all, delete-orphan")
    notes: orm.Mapped[set[Note]] = orm.relationship(cascade="all, delete-orphan")
    labels: orm.Mapped[set[Label]] = orm.relationship(cascade="all, delete-orphan")


@pytest.fixture
def app(tmp_path, caplog):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/sets.db")
    app = Application.service("sets", engine, metadata=Base.metadata, roles=[])
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Story(id=1))
    caplog.clear()
    yield app
    app.shutdown()
    engine.dispose()


def codes(caplog):
    return [record.pragmatic_ddd_code for record in caplog.records]


def count(app, cls):
    with app.session() as session:
        return session.scalar(sa.select(sa.func.count(cls.id)))


@pytest.mark.parametrize(
    "add",
    [
        lambda story: story.tasks.add(Task()),
        lambda story: story.tasks.update([Task()]),
        lambda story: setattr(story, "tasks", {Task()}),
        lambda _: Story(id=2, tasks={Task()}),
    ],
)
def test_an_entity_without_an_id_is_rejected(app, add):
    def plan(session: orm.Session) -> None:
        add(session.get(Story, 1))

    with pytest.raises(ValueError, match=r"Story\.tasks is a set, and this Task has no id yet"):
        app.execute(plan)

    assert count(app, Task) == 0


def test_doctor_notes_the_set_whose_hashes_can_change(app):
    results = app.run_checks(skip=[check for check in CHECKS if check != "aggregates"])

    (note,) = [note for result in results for note in result.notes]
    assert note.problem.startswith("Story.tasks is a set")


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


def test_an_intersection_with_another_set_keeps_the_new_children(app):
    with app.unit_of_work() as work:
        story = work.get(Story, 1)
        wanted = {Task(id=7)}
        story.tasks |= wanted
        work.session.flush()
        story.tasks &= wanted
        work.commit()

    assert count(app, Task) == 1
