"""Scripts that import only the models. They need a process that has never created an outbox."""

import asyncio
import gc
import json
import logging
import logging.handlers
import sys
import weakref

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_sqlalchemy import outbox_message

_ASYNC_DRIVERS = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg"}
# The session's join_transaction_mode, and whether the fixture begins a savepoint.
_FIXTURES = [
    ("conditional_savepoint", False),
    ("conditional_savepoint", True),
    ("rollback_only", False),
    ("rollback_only", True),
    ("create_savepoint", False),
    ("create_savepoint", True),
    ("control_fully", True),
]


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Changed(DomainEvent, name="script.order.changed"):
    pass


class Line(Base):
    __tablename__ = "lines"
    order_id = orm.mapped_column(sa.ForeignKey("orders.id"))


class Order(Base, AggregateRoot, name="script.order"):
    __tablename__ = "orders"
    lines = orm.relationship(Line)


def _with_event(order):
    order.collect_event(Changed(aggregate_id=str(order.id)))
    return order


def _add_line(session):
    order = _with_event(session.get_one(Order, 1))
    session.add(Line(order_id=order.id))
    return order


def change_children(session):
    for _ in range(2):
        _add_line(session)
        session.commit()


def insert(session):
    session.add(_with_event(Order(id=2)))
    session.commit()


def release_a_savepoint(session):
    with session.begin_nested():
        _add_line(session)
    session.commit()


def use_a_connection(session):
    with session.bind.begin() as connection, orm.Session(connection) as joined:
        change_children(joined)


def commit_while_the_pool_is_taken(session):
    """Another thread may take the connection as soon as the session has released it."""
    engine = sa.create_engine(session.bind.url, pool_size=1, max_overflow=0, pool_timeout=0.1)
    taken = []

    def take_connection(_session, transaction):
        if transaction.parent is None:
            taken.append(engine.connect())

    with orm.Session(engine) as limited:
        sa.event.listen(limited, "after_transaction_end", take_connection)
        _add_line(limited)
        limited.commit()
    taken.pop().close()
    engine.dispose()


def collect_in_a_listener(session):
    order = session.get_one(Order, 1)
    event = Changed(aggregate_id="1")
    sa.event.listen(session, "after_transaction_end", lambda *_: order.collect_event(event))
    session.commit()
    order.clear_work_unit_state()


def _roll_back_fixtures(connection):
    """Run a test in each kind of fixture, and commit a clean-up on the same connection."""
    for mode, has_savepoint in _FIXTURES:
        connection.execute(sa.insert(Line))  # SQLite's driver begins only before a write
        if has_savepoint:
            connection.begin_nested()
        with orm.Session(connection, join_transaction_mode=mode) as joined:
            _add_line(joined)
            joined.commit()
        connection.rollback()
        connection.execute(sa.delete(Line).where(Line.order_id.is_(None)))
        connection.commit()


def roll_back_fixtures(session):
    with session.bind.connect() as connection:
        _roll_back_fixtures(connection)


def roll_back_async_fixtures(session):
    async def run(url):
        engine = create_async_engine(url.set(drivername=_ASYNC_DRIVERS[url.get_backend_name()]))
        async with engine.connect() as connection:
            await connection.run_sync(_roll_back_fixtures)
        await engine.dispose()

    asyncio.run(run(session.bind.url))


def roll_back_the_savepoint_of_a_fixture(session):
    with session.bind.begin() as connection:
        connection.execute(sa.insert(Line))  # as above
        savepoint = connection.begin_nested()
        with orm.Session(connection) as joined:
            change_children(joined)
        savepoint.rollback()


def seed_in_a_revision(session):
    from alembic import op
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    with (
        session.bind.begin() as connection,
        Operations.context(MigrationContext.configure(connection)),
        orm.Session(op.get_bind()) as joined,
    ):
        change_children(joined)


def lose_events_after_a_revision(session):
    seed_in_a_revision(session)
    change_children(session)


def take_control_of_a_transaction(session):
    with session.bind.connect() as connection:
        connection.begin()
        with orm.Session(connection, join_transaction_mode="control_fully") as joined:
            change_children(joined)


def take_the_events(session):
    order = _add_line(session)
    session.commit()
    session.close()
    order.clear_work_unit_state()


def opt_out(session):
    session.info["pragmatic_ddd.handles_events"] = True
    change_children(session)


def roll_back(session):
    _add_line(session)
    session.flush()
    session.rollback()
    session.commit()


def roll_back_a_savepoint(session):
    savepoint = session.begin_nested()
    with session.begin_nested():
        _add_line(session)
    savepoint.rollback()
    session.commit()


def fail_the_check(session):
    """The transaction of the connection's owner must survive."""

    def break_catalog_query(_connection, _cursor, statement, parameters, *_):
        if any(word in statement for word in ("pg_catalog", "sqlite_master")):
            return "SELECT missing_column", ()
        return statement, parameters

    count_lines = sa.select(sa.func.count(Line.id))
    lines_before = session.scalar(count_lines)
    session.close()
    sa.event.listen(session.bind, "before_cursor_execute", break_catalog_query, retval=True)
    use_a_connection(session)
    assert session.scalar(count_lines) == lines_before + 2


def print_deferred_survivors():
    """Commit 100 aggregates whose deferred events refer to them."""
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    outbox_message.create(engine)
    alive = weakref.WeakValueDictionary()

    def commit(order):
        order.collect_event_later(lambda: Changed(aggregate_id=str(order.id)))
        with orm.Session(engine) as session, session.begin():
            session.add(order)
        alive[id(order)] = order

    for _ in range(100):
        commit(Order())
    engine.dispose()
    gc.collect()
    print(len(alive))


def print_import_count_of_an_event():
    order = Order(id=1)
    with orm.Session() as session:
        session.add(order)
        module_count = len(sys.modules)
        _with_event(order)
        print(len(sys.modules) - module_count)


def print_outcomes(url, script_names):
    """Run each script on its own engine. Then hold an aggregate with events until the exit."""
    log = logging.handlers.BufferingHandler(100)
    logging.getLogger().addHandler(log)
    look_ups = []

    @sa.event.listens_for(sa.Engine, "before_cursor_execute")
    def note_look_up(_connection, _cursor, statement, *_):
        if any(word in statement for word in ("pg_class", "sqlite_master")):
            look_ups.append(statement)

    def outcome_of(script):
        log.flush()
        look_ups.clear()
        engine = sa.create_engine(url)
        with orm.Session(engine) as session:
            script(session)
        engine.dispose()
        gc.collect()
        codes = [record.pragmatic_ddd_code for record in log.buffer]
        return {"codes": codes, "look_ups": len(look_ups)}

    engine = sa.create_engine(url)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Order).values(id=1))
    outcomes = {"without_table": outcome_of(change_children)}
    outbox_message.create(engine)
    outcomes |= {name: outcome_of(globals()[name]) for name in script_names}
    print(json.dumps(outcomes))

    logging.getLogger().addHandler(logging.StreamHandler())
    with orm.Session(engine) as session:
        _held.append(_add_line(session))
        session.commit()
    engine.dispose()


_held = []
