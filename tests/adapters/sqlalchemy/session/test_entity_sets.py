"""A mapped set still finds its entities after a flush has generated their ids."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_app import Application, Versioned


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Task(Base, Entity):
    __tablename__ = "tasks"
    story_id = orm.mapped_column(sa.ForeignKey("stories.id"))
    hours: orm.Mapped[int] = orm.mapped_column(default=0)
    story = orm.relationship("Story", back_populates="tasks")


class Label(Base, Versioned, AggregateRoot, name="sets.label"):
    __tablename__ = "labels"


class Story(Base, Versioned, AggregateRoot, name="sets.story"):
    __tablename__ = "stories"
    tasks: orm.Mapped[set[Task]] = orm.relationship(
        cascade="all, delete-orphan", back_populates="story"
    )
    labels: orm.Mapped[set[Label]] = orm.relationship(secondary="story_labels")


story_labels = sa.Table(
    "story_labels",
    Base.metadata,
    sa.Column("story_id", sa.ForeignKey("stories.id")),
    sa.Column("label_id", sa.ForeignKey("labels.id")),
)


@pytest.fixture(params=["unit_of_work", "plain_session"])
def session(request, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/sets.db")
    metadata = sa.MetaData()
    app = Application.service("sets", engine, metadata=metadata, roles=[])
    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Story(id=1, tasks={Task(id=1, hours=1)}))
    with app.session() if request.param == "plain_session" else app.unit_of_work() as opened:
        yield getattr(opened, "session", opened)
    app.shutdown()
    engine.dispose()


def stored_hours(session):
    return sorted(session.scalars(sa.select(Task.hours)))


@pytest.mark.parametrize("is_new", [False, True])
def test_a_child_can_be_discarded_after_a_query(session, is_new):
    story = Story() if is_new else session.get(Story, 1)
    session.add(story)
    tasks = story.tasks
    task = Task(hours=60)
    tasks.add(task)
    assert stored_hours(session) == [1, 60]

    tasks.discard(task)

    assert story.tasks is tasks
    assert stored_hours(session) == [1]


def test_a_link_to_another_aggregate_can_be_removed_after_a_flush(session):
    story = session.get(Story, 1)
    label = Label()
    story.labels.add(label)
    session.flush()

    story.labels.remove(label)

    assert session.scalar(sa.select(sa.func.count()).select_from(story_labels)) == 0


@pytest.mark.filterwarnings("ignore:Object of type <Task> not in session")
def test_a_child_that_is_added_after_its_backref_was_flushed_is_found(session):
    story = session.get(Story, 1)
    tasks = story.tasks
    task = Task(hours=2, story=story)
    assert stored_hours(session) == [1]

    session.add(task)

    assert stored_hours(session) == [1, 2]
    assert task in tasks


def test_a_loop_that_flushes_visits_each_child_once(session):
    story = session.get(Story, 1)
    story.tasks.update(Task(hours=hours) for hours in range(2, 200))
    visited = []

    for task in story.tasks:
        visited.append(task.hours)
        if len(visited) == 100:
            session.flush()

    assert sorted(visited) == list(range(1, 200))


def test_rehashing_fires_no_event_and_changes_nothing(session):
    def record(*arguments):
        events.append(arguments)

    story = session.get(Story, 1)
    story.tasks.add(Task())
    events = []
    for name in ("append", "remove"):
        sa.event.listen(Story.tasks, name, record)
    session.flush()
    for name in ("append", "remove"):
        sa.event.remove(Story.tasks, name, record)

    assert (events, list(session.dirty)) == ([], [])


def test_a_new_child_stays_if_it_gets_the_id_of_a_deleted_member(session):
    story = session.get(Story, 1)
    (deleted,) = story.tasks
    session.delete(deleted)
    session.flush()
    task = Task(hours=2)
    story.tasks.add(task)
    session.flush()

    assert task.id == deleted.id
    assert sorted(member.hours for member in story.tasks) == [1, 2]
