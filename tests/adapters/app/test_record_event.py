"""Events of mapped objects without a base class."""

import asyncio
import json

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.errors import ForeignEventError, UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, Versioned, record_event
from tests.support.durable.service import PATIENCE, Echo, Note, Step, an_app, rows

_STORED = "SELECT aggregate_type, aggregate_id, aggregate_version FROM outbox_message ORDER BY id"


class Base(orm.DeclarativeBase):
    pass


class Person(Base):
    __tablename__ = "people"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Employee(Person):
    __tablename__ = "employees"
    id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("people.id"), primary_key=True)


class Seat(Base):
    __tablename__ = "seats"
    aggregate_name = "cinema.seat"
    hall: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Legacy(Base):
    __tablename__ = "_legacy"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Ticket(Base, Versioned, AggregateRoot, name="cinema.ticket"):
    __tablename__ = "tickets"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def step(aggregate_id, label=""):
    return Step(aggregate_id=aggregate_id, label=label)


@pytest.fixture
def session(new_engine, database):
    Base.metadata.create_all(database)
    with orm.Session(an_app(new_engine(), roles=[]).engine) as session:
        yield session
    Base.metadata.drop_all(database)


@pytest.mark.parametrize(
    ("create", "name", "key"),
    [
        (lambda: Person(id=7), "people", "7"),
        (lambda: Employee(id=7), "people", "7"),
        (lambda: Seat(hall="a/b", number=7), "cinema.seat", "a%2Fb/7"),
    ],
    ids=["table", "subclass", "composite key"],
)
def test_the_event_is_filed_under_the_name_and_the_whole_key(session, database, create, name, key):
    session.add(instance := create())
    record_event(session, instance, step(7))
    session.commit()
    record_event(session, instance, step(7, "rolled back"))
    session.rollback()
    session.delete(instance)
    session.flush()
    record_event(session, instance, step(7, "deleted"))
    session.commit()

    assert rows(database, _STORED) == [(name, key, None)] * 2


def test_an_aggregate_root_collects_the_event_in_order(session, database):
    session.add(ticket := Ticket(id=1))
    record_event(session, ticket, step(1))
    ticket.collect_event(Echo(aggregate_id=1, label=""))
    session.commit()

    stored = rows(database, "SELECT event_type, aggregate_version FROM outbox_message ORDER BY id")
    assert stored == [("durable.step", 1), ("durable.echo", 1)]


@pytest.mark.parametrize(
    ("instance", "event", "error", "message"),
    [
        (Person(id=1), step(2), ForeignEventError, "people 1"),
        (Seat(number=1), step(1), UnitOfWorkError, "flush the session"),
        (Legacy(id=1), step(1), TypeError, "set aggregate_name"),
        (Person, step(1), TypeError, "instance of a mapped class"),
        (Person(id=1), Step, TypeError, "expected a DomainEvent"),
    ],
)
def test_invalid_arguments_record_nothing(session, instance, event, error, message):
    with pytest.raises(error, match=message):
        record_event(session, instance, event)
    session.commit()

    assert rows(session.bind, _STORED) == []


def test_a_session_without_an_outbox_is_rejected(new_engine):
    with orm.Session(new_engine()) as session, pytest.raises(UnitOfWorkError, match="no outbox"):
        record_event(session, Person(id=1), step(1))


def test_a_change_in_another_transaction_is_rejected(session, new_engine):
    with orm.Session(session.bind) as other:
        other.add(person := Person(id=1))
        with pytest.raises(UnitOfWorkError, match="another session"):
            record_event(session, person, step(1))

    session.bind_mapper(Person, new_engine("sqlite://"))
    with pytest.raises(UnitOfWorkError, match="different connection"):
        record_event(session, Person(id=1), step(1))


def test_async_sessions_and_handlers_record_for_an_expired_object(database):
    echoes = []

    async def main():
        engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
        app = an_app(engine)
        app.subscriber("journal", event_type=Echo)(echoes.append)

        @app.subscriber("echo")
        async def echo(event: Step, session: AsyncSession) -> None:
            note = await session.get_one(Note, 1)
            record_event(session, note, Echo(aggregate_id=note.id, label=event.label))

        async with app.lifespan():
            async with AsyncSession(engine) as session:
                session.add(note := Note(id=1, label=""))
                await session.commit()
                record_event(session, note, step(1, "expired"))
                await session.commit()
            assert await asyncio.to_thread(app.wait_until_idle, PATIENCE)

    asyncio.run(main())

    assert [event.label for event in echoes] == ["expired"]


@pytest.mark.parametrize("mapped_class", [Person, Ticket])
def test_headers_are_stored_with_one_event(session, database, mapped_class):
    session.add(instance := mapped_class(id=7))
    headers = {"tenant": "acme"}
    record_event(session, instance, step(7), headers=headers)
    headers["tenant"] = "changed before the commit"
    record_event(session, instance, step(7))
    session.commit()

    stored = rows(database, "SELECT headers FROM outbox_message ORDER BY id")
    assert [json.loads(text or "{}").get("tenant") for (text,) in stored] == ["acme", None]


def test_an_invalid_header_is_rejected_before_an_aggregate_collects_the_event(session):
    session.add(ticket := Ticket(id=7))

    with pytest.raises(TypeError, match=r"headers\['tenant'\] must be a string"):
        record_event(session, ticket, step(7), headers={"tenant": 7})
    assert not ticket.triggered_events


def stored_labels(database):
    payloads = rows(database, "SELECT payload FROM outbox_message ORDER BY id")
    return [json.loads(payload)["label"] for (payload,) in payloads]


@pytest.mark.parametrize("mapped_class", [Person, Ticket])
@pytest.mark.parametrize("forget", ["expunge", "expire", "refresh"])
def test_the_event_is_stored_in_order_whatever_happens_to_its_object(
    session, database, mapped_class, forget
):
    session.add(mapped_class(id=1))
    session.commit()
    for label in ("unwritten", "written", "last"):
        instance = session.get_one(mapped_class, 1)
        record_event(session, instance, step(1, label))
        if label == "written":
            session.add(Person(id=2))
            session.flush()
        orm.attributes.flag_dirty(instance)
        getattr(session, forget)(instance)
    session.commit()
    session.merge(instance)
    session.commit()

    assert stored_labels(database) == ["unwritten", "written", "last"]


@pytest.mark.parametrize("mapped_class", [Person, Ticket])
def test_a_rollback_discards_the_event_of_a_new_object(session, database, mapped_class):
    instance = mapped_class(id=1)
    for is_flushed in (False, True):
        for ending in ("savepoint", "rollback"):
            transaction = session.begin_nested() if ending == "savepoint" else session
            session.add(instance)
            record_event(session, instance, step(1, ending))
            if is_flushed:
                session.flush()
            transaction.rollback()
    session.add(instance)
    record_event(session, instance, step(1, "committed"))
    session.commit()

    assert stored_labels(database) == ["committed"]


def test_collected_events_still_follow_their_aggregate(session, database):
    ticket = Ticket(id=1)
    session.add(ticket)
    ticket.collect_event(step(1, "collected"))
    record_event(session, ticket, step(1, "rolled back"))
    session.rollback()
    session.add(ticket)
    record_event(session, ticket, step(1, "recorded"))
    session.expunge(ticket)
    session.commit()
    assert stored_labels(database) == ["recorded"]

    session.add(ticket)
    session.commit()
    assert stored_labels(database) == ["recorded", "collected"]
