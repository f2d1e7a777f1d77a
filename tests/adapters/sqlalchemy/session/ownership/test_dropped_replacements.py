"""A new child that has taken over stored children, and is then removed before any flush."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, Versioned


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Task(Base):
    __tablename__ = "tasks"
    phase_id = orm.mapped_column(sa.ForeignKey("phases.id"))
    phase = orm.relationship("Phase", back_populates="tasks")


class Phase(Base):
    __tablename__ = "phases"
    plan_id = orm.mapped_column(sa.ForeignKey("plans.id"))
    plan = orm.relationship("Plan", back_populates="phases")
    tasks = orm.relationship(Task, cascade="all, delete-orphan", back_populates="phase")


class Plan(Base, Versioned, AggregateRoot, name="dropped.plan"):
    __tablename__ = "plans"
    phases = orm.relationship(Phase, cascade="all, delete-orphan", back_populates="plan")


@pytest.fixture
def session(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/plans.db")
    app = Application.service("plans", engine, metadata=sa.MetaData(), roles=[])
    Base.metadata.create_all(engine)
    with app.session() as session:
        session.add(Plan(id=1, phases=[Phase(id=1, tasks=[Task(id=1)])]))
        session.commit()
        yield session
    app.shutdown()
    engine.dispose()


@pytest.mark.parametrize("phase_id", [1, 2], ids=["same key", "new key"])
@pytest.mark.parametrize("returns", [False, True])
def test_it_is_stored_only_if_it_returns_to_the_list(session, phase_id, returns):
    phases = session.get(Plan, 1).phases
    replacement = Phase(id=phase_id, tasks=[*phases[0].tasks, Task(id=2)])
    phases[0] = replacement
    del phases[0]
    if returns:
        phases.append(replacement)
    session.commit()

    stored_phases = session.execute(sa.select(Phase.id, Phase.plan_id)).all()
    phases_of_tasks = session.scalars(sa.select(Task.phase_id)).all()
    assert stored_phases == ([(phase_id, 1)] if returns else [])
    assert phases_of_tasks == ([phase_id, phase_id] if returns else [])
