"""The models and programs of ``test_tracking_entries.py``."""

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned, invariant
from tests.support.calls import count_calls


class Base(orm.DeclarativeBase):
    pass


class Checked(DomainEvent, name="entries.checked"):
    pass


class Note(Base):
    __tablename__ = "notes"
    id = orm.mapped_column(sa.Integer, primary_key=True)


class Box(Base):
    __tablename__ = "boxes"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    shelf_id = orm.mapped_column(sa.ForeignKey("shelves.id"))
    labels = orm.mapped_column(sa.JSON)


class Crate(Box):
    __tablename__ = "crates"
    id = orm.mapped_column(sa.ForeignKey("boxes.id"), primary_key=True)


class Shelf(Base, Versioned, AggregateRoot, name="entries.shelf"):
    __tablename__ = "shelves"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    boxes = orm.relationship(Box, cascade="all, delete-orphan")

    @invariant("too many boxes")
    def has_few_boxes(self):
        return len(self.boxes) < 9


class Rack(Shelf):
    pass


def create_application(engine):
    return Application.service("store", engine, metadata=Base.metadata, events=[Checked], roles=[])


def fill(connection):
    Base.metadata.create_all(connection)
    connection.exec_driver_sql("INSERT INTO shelves (id, version) VALUES (1, 1)")
    connection.exec_driver_sql("INSERT INTO boxes VALUES (1, 1, '[]')")
    connection.exec_driver_sql("INSERT INTO crates VALUES (1)")


def change(instance):
    """Make a change that SQLAlchemy alone would not store."""
    if isinstance(instance, Shelf):
        instance.collect_event(Checked(aggregate_id=1))
    else:
        instance.labels.append("fragile")


def version(session):
    return session.scalar(sa.select(Shelf.version))


def configure_before_the_application(url):
    engine = sa.create_engine(url)
    with engine.begin() as connection:
        fill(connection)

    def insert():
        with orm.Session(engine) as session, session.begin():
            session.execute(sa.delete(Note))
            session.add_all(Note() for _ in range(500))

    def load():
        with orm.Session(engine) as session, session.begin():
            return session.scalars(sa.select(Note)).all()

    def warm_count(workload):
        workload()
        return count_calls(workload)

    plain = {workload: warm_count(workload) for workload in (insert, load)}
    app = create_application(engine)
    Base.metadata.create_all(engine, app.tables)
    for workload, count in plain.items():
        print(warm_count(workload) / count)
    for cls in (Shelf, Rack, Box, Crate):
        with orm.Session(engine) as session, session.begin():
            change(session.get(cls, 1))
    print(version(orm.Session(engine)))
