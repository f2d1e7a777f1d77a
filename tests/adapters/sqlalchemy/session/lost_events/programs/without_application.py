"""Scripts that import only the models. They need a process that has never created an outbox."""

import asyncio
import json
import logging
import logging.handlers
import sys

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.errors import UnitOfWorkError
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
    order = orm.relationship("Order", back_populates="lines")


class Order(Base, AggregateRoot, name="script.order"):
    __tablename__ = "orders"
    lines = orm.relationship(Line, back_populates="order")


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


def merge(session):
    session.merge(_with_event(Order(id=2)))
    session.commit()


def merge_a_child(session):
    session.merge(Line(order=_with_event(Order(id=2))))
    session.commit()


def save_in_bulk(session):
    session.bulk_save_objects([_with_event(Order(id=2))])
    session.commit()


def commit_the_connection(session):
    with session.bind.begin() as connection, orm.Session(connection) as joined:
        _add_line(joined)
        joined.flush()


def release_a_savepoint(session):
    session.execute(sa.insert(Line))  # SQLite's driver begins only before a write
    with session.begin_nested():
        _add_line(session)
    session.commit()


def use_a_connection(session):
    with session.bind.begin() as connection, orm.Session(connection) as joined:
        change_children(joined)


def use_the_only_connection(session):
    engine = sa.create_engine(session.bind.url, pool_size=1, max_overflow=0, pool_timeout=0.1)
    try:
        with orm.Session(engine) as limited:
            change_children(limited)
    finally:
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
            with connection.begin_nested():
                change_children(joined)
            change_children(joined)
        savepoint.rollback()


def roll_back_only_a_later_savepoint(session):
    with session.bind.begin() as connection:
        connection.execute(sa.insert(Line))  # as above
        with connection.begin_nested(), orm.Session(connection) as joined:
            change_children(joined)
        connection.begin_nested().rollback()


def seed_in_a_revision(session, **options):
    from alembic import op
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    with (
        session.bind.begin() as connection,
        Operations.context(MigrationContext.configure(connection)),
        orm.Session(op.get_bind(), **options) as joined,
    ):
        change_children(joined)


def opt_out_in_a_revision(session):
    seed_in_a_revision(session, info={"pragmatic_ddd.handles_events": True})


def take_control_of_a_transaction(session):
    with session.bind.connect() as connection:
        connection.begin()
        with orm.Session(connection, join_transaction_mode="control_fully") as joined:
            change_children(joined)


def take_the_events_first(session):
    order = _add_line(session)
    session.flush()
    order.triggered_events.drain()
    session.commit()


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


def print_import_count_of_an_event():
    order = Order(id=1)
    with orm.Session() as session:
        session.add(order)
        module_count = len(sys.modules)
        _with_event(order)
        print(len(sys.modules) - module_count)


def print_outcomes(url, script_names):
    """Run each script on its own engine. The first engine is older than the outbox table."""
    log = logging.handlers.BufferingHandler(100)
    logging.getLogger().addHandler(log)
    look_ups = []

    @sa.event.listens_for(sa.Engine, "before_cursor_execute")
    def note_look_up(_connection, _cursor, statement, *_):
        if any(word in statement for word in ("pg_class", "sqlite_master")):
            look_ups.append(statement)

    def count_rows(engine):
        with orm.Session(engine) as session:
            return [session.query(mapped).count() for mapped in (Order, Line)]

    def outcome_of(script, engine):
        log.flush()
        look_ups.clear()
        rows_before = count_rows(engine)
        error = None
        try:
            with orm.Session(engine) as session:
                script(session)
        except UnitOfWorkError as raised:
            error = str(raised)
        has_stored = count_rows(engine) != rows_before
        engine.dispose()
        return {
            "error": error,
            "has_stored": has_stored,
            "logged": len(log.buffer),
            "look_ups": len(look_ups),
        }

    engine = sa.create_engine(url)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Order).values(id=1))
    outcomes = {"without_table": outcome_of(change_children, engine)}
    outbox_message.create(engine)
    outcomes["after_a_migration"] = outcome_of(change_children, engine)
    for name in script_names:
        outcomes[name] = outcome_of(globals()[name], sa.create_engine(url))
    print(json.dumps(outcomes))
