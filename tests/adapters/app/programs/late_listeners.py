"""Prints each listener that a broad workload adds to an object that other threads may be using."""

import contextlib
import datetime as dt
import gc
import traceback
import types

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    DomainEvent,
    Job,
    Router,
    SessionScope,
    Versioned,
    enqueue,
    invariant,
)

_SHARED = (
    type,
    sa.Engine,
    sa.Pool,
    sa.Dialect,
    orm.Mapper,
    orm.sessionmaker,
    orm.QueryableAttribute,
)


class Base(orm.DeclarativeBase):
    pass


class Paid(DomainEvent, name="listeners.paid"):
    pass


class Remind(Job, name="listeners.remind"):
    pass


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    order_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("orders.id"))


class Order(Base, Versioned, AggregateRoot, name="listeners.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    tags: orm.Mapped[list[str]] = orm.mapped_column(sa.JSON)
    lines: orm.Mapped[list[Line]] = orm.relationship(cascade="all, delete-orphan")

    @invariant("too many tags")
    def has_few_tags(self):
        return len(self.tags) < 9


class Total(Base):
    __tablename__ = "totals"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class OwnSession(orm.Session):
    pass


class Mailer:
    pass


@contextlib.contextmanager
def open_scope(_context):
    yield types.SimpleNamespace(get=lambda service: service())


@contextlib.contextmanager
def select_tenant(_context, _session):
    yield


def pay(key: int, work: IUnitOfWork, session: OwnSession, mailer: Mailer):
    order = Order(id=key, tags=[], lines=[Line()])
    order.collect_event(Paid(aggregate_id=key))
    work.add(order)
    enqueue(session, Remind())
    enqueue(session, Remind(), after=dt.timedelta())


def remove(key: int, work: IUnitOfWork):
    work.remove(work.get(Order, key))


def declare(engine, other_engine, handled):
    scoped = orm.scoped_session(
        orm.sessionmaker(engine, binds={sa.Table("other", sa.MetaData()): other_engine})
    )
    router = Router()
    tasks = Router(middleware=[SessionScope(scoped), select_tenant])

    @router.subscriber("ship", timeout=dt.timedelta(minutes=1))
    def ship(event: Paid, session: orm.Session, mailer: Mailer):
        handled.add("ship")

    @router.read_model("totals", tables=[Total])
    def add_total(event: Paid, session: orm.Session):
        session.add(Total(id=int(event.aggregate_id)))
        handled.add("totals")

    @tasks.subscriber("remind")
    def remind(job: Remind):
        scoped.get(Order, 1)
        handled.add("remind")

    return Application.service(
        "shop",
        engine,
        metadata=Base.metadata,
        routers=[router, tasks],
        sessions=scoped,
        container=open_scope,
        archive=True,
    )


def run_workload(url):
    engine = sa.create_engine(url)
    other_engine = sa.create_engine("sqlite://")
    handled = set()
    app = declare(engine, other_engine, handled)
    orm.configure_mappers()
    shared = {id(found): found for found in gc.get_objects() if issubclass(type(found), _SHARED)}
    listen = sa.event.listen

    def report(target, name, *arguments, **options):
        if id(target) in shared:
            caller = traceback.extract_stack(limit=2)[0]
            print(f"{name} on {target!r}, from {caller.filename}:{caller.lineno}")
        listen(target, name, *arguments, **options)

    sa.event.listen = report
    Base.metadata.create_all(engine)
    with app:
        app.execute(pay, 1)
        with orm.Session(engine) as session, session.begin():
            session.get_one(Order, 1).tags.append("gift")
            session.execute(sa.select(1), bind_arguments={"bind": other_engine})
        app.wait_until_idle(dt.timedelta(minutes=1))
        app.execute(remove, 1)
        app.diagnose()
        app.subscribers.status()
    print("handled:", *sorted(handled))
