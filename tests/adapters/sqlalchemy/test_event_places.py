"""Messages carry the sequence position of their aggregate's previous event."""

import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    EventPlaces,
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    event_places_ddl,
    event_places_table,
)
from tests.support.databases import mariadb_engine, postgresql_engine, sqlite_engine
from tests.support.sqlalchemy.databases import EVERY_DATABASE
from tests.support.sqlalchemy.models import (
    Counter,
    Happened,
    Note,
    Order,
    OrderPaid,
    outbox_message,
)
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.sqlalchemy.shop import empty_tables
from tests.support.sqlalchemy.statements import statements_of

_places_metadata = sa.MetaData()
places = event_places_table(_places_metadata, f"{outbox_message.name}_places")


class Ground:
    """Sessions that track event positions for orders, and their outbox."""

    def __init__(self, engine: sa.Engine) -> None:
        self.engine = engine
        self.sessions = self.new_sessions(EventPlaces([Order], places))

    def new_sessions(self, kept: EventPlaces | None) -> sessionmaker[Session]:
        sessions = sessionmaker(self.engine)
        serializer = OrjsonEventSerializer(EventTypeRegistry())
        self.outbox = SqlAlchemyOutbox(
            store=SqlAlchemyOutboxStore(self.engine, outbox_message),
            encoding=EventEncoding(serializer=serializer, headers=lambda: {"correlation-id": "c1"}),
            places=kept,
        )
        self.outbox.attach(sessions)
        return sessions

    def place(self, *order_ids: str) -> None:
        with self.sessions.begin() as session:
            session.add_all(Order.place(order_id) for order_id in order_ids)

    def pay(self, order_id: str = "o1", times: int = 1) -> None:
        with self.sessions.begin() as session:
            for _ in range(times):
                session.get_one(Order, order_id).pay()

    def delete(self, order_id: str = "o1") -> None:
        with self.sessions.begin() as session:
            order = session.get_one(Order, order_id)
            order.say_paid()
            session.delete(order)

    def chain(self) -> list[tuple[str, str | None, str | None]]:
        """Return the position, previous position and epoch of each row, in id order."""
        row = outbox_message.c
        columns = row.aggregate_version, row.event_index, row.headers
        with self.engine.connect() as connection:
            found = connection.execute(sa.select(*columns).order_by(row.id)).all()
        chain = []
        for version, index, headers in found:
            said: dict[str, Any] = json.loads(headers)
            assert said["correlation-id"] == "c1"
            place = f"{version}.{index}"
            chain.append((place, said.get("previousplace"), said.get("aggregateepoch")))
        return chain


@pytest.fixture(params=EVERY_DATABASE)
def ground(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Ground]:
    with _created(engine_of(request.param, tmp_path)) as ground:
        yield ground


@contextlib.contextmanager
def _created(engine: sa.Engine) -> Iterator[Ground]:
    with empty_tables(engine):
        _places_metadata.create_all(engine)
        try:
            yield Ground(engine)
        finally:
            _places_metadata.drop_all(engine)


def test_each_event_carries_the_position_of_its_predecessor(ground: Ground) -> None:
    ground.place("o1")
    ground.pay(times=2)
    with ground.sessions.begin() as session:
        session.get_one(Order, "o1").paid = False  # a version without an event
    ground.pay()

    assert ground.chain() == [
        ("1.0", "0.0", None),
        ("2.0", "1.0", None),
        ("2.1", "2.0", None),
        ("4.0", "2.1", None),
    ]


@pytest.mark.service("mariadb")
def test_moving_a_position_causes_no_warning_on_mysql() -> None:
    warnings = []

    def collect(conn: sa.Connection, statement: str, **_: object) -> None:
        if statement.lstrip().startswith("INSERT") and places.name in statement:
            warnings.append(conn.connection.driver_connection.show_warnings())

    with _created(mariadb_engine()) as ground:
        sa.event.listen(ground.engine, "after_cursor_execute", collect, named=True)
        ground.place("o1")
        ground.pay()

    assert warnings == [(), ()]


def test_positions_are_tracked_per_aggregate(ground: Ground) -> None:
    ground.place("o1", "o2")
    with ground.sessions.begin() as session:
        for order_id in ("o2", "o1"):
            session.get_one(Order, order_id).pay()
    ground.pay("o2")

    assert [previous for _, previous, _ in ground.chain()] == ["0.0", "0.0", "1.0", "1.0", "2.0"]


def test_a_rollback_does_not_advance_the_position(ground: Ground) -> None:
    ground.place("o1")
    with ground.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()
        session.rollback()
    with ground.sessions.begin() as session, session.begin_nested() as savepoint:
        session.get_one(Order, "o1").pay()
        session.flush()
        savepoint.rollback()
    ground.pay()

    assert ground.chain() == [("1.0", "0.0", None), ("2.0", "1.0", None)]


def test_a_reused_id_starts_a_new_epoch(ground: Ground) -> None:
    ground.place("o1")
    ground.pay()
    ground.delete()
    ground.place("o1")
    ground.pay()
    ground.delete()
    ground.place("o1")

    assert ground.chain() == [
        ("1.0", "0.0", None),
        ("2.0", "1.0", None),
        ("3.0", "2.0", None),
        ("1.0", "3.0", "1"),
        ("2.0", "1.0", "1"),
        ("3.0", "2.0", "1"),
        ("1.0", "3.0", "2"),
    ]


def test_a_replacement_in_the_same_transaction_continues_the_chain(ground: Ground) -> None:
    ground.place("o1")
    with ground.sessions.begin() as session:
        order = session.get_one(Order, "o1")
        order.say_paid()
        session.delete(order)
        session.flush()
        session.add(Order.place("o1"))

    assert ground.chain() == [("1.0", "0.0", None), ("2.0", "1.0", None), ("2.1", "2.0", None)]


def test_an_existing_aggregate_has_a_previous_position_from_its_second_tracked_event(
    ground: Ground,
) -> None:
    kept, ground.sessions = ground.sessions, ground.new_sessions(None)
    ground.place("o1")
    ground.pay()
    ground.sessions = kept
    ground.pay()
    ground.pay()

    assert ground.chain() == [
        ("1.0", None, None),
        ("2.0", None, None),
        ("3.0", None, None),
        ("4.0", "3.0", None),
    ]


def test_aggregates_that_did_not_opt_in_cause_no_statements(ground: Ground) -> None:
    with statements_of(ground.engine) as statements, ground.sessions.begin() as session:
        counter, note = Counter(id="c1"), Note(id="n1", text="")
        for aggregate in (counter, note):
            aggregate.collect_event(Happened(aggregate_id=aggregate.id))
            session.add(aggregate)

    assert [previous for _, previous, _ in ground.chain()] == [None, None]
    assert not [sql for sql in statements if places.name in sql]


def test_a_recorded_event_has_no_position(ground: Ground) -> None:
    ground.place("o1")
    with ground.sessions.begin() as session:
        recorder = ground.outbox.recorder(session)
        recorder.record("test.order", "o1", OrderPaid(aggregate_id="o1"))
        session.get_one(Order, "o1").pay()
    ground.pay()

    assert [link for link in ground.chain() if link[0] == "None.0"] == [("None.0", None, None)]
    assert [link for link in ground.chain() if link[0] != "None.0"] == [
        ("1.0", "0.0", None),
        ("2.0", "1.0", None),
        ("3.0", "2.0", None),
    ]


@pytest.mark.parametrize("orders", [1, 30])
def test_a_commit_needs_a_constant_number_of_extra_statements(ground: Ground, orders: int) -> None:
    order_ids = [f"o{n}" for n in range(orders)]
    ground.place(*order_ids)

    with statements_of(ground.engine) as statements, ground.sessions.begin() as session:
        for order_id in order_ids:
            session.get_one(Order, order_id).pay()
            session.get_one(Order, order_id).pay()

    about_places = [sql for sql in statements if places.name in sql]
    assert len(about_places) == (2 if ground.engine.dialect.name == "mysql" else 1)
    assert len(ground.chain()) == 3 * orders


def test_a_failure_to_store_the_position_fails_the_commit(ground: Ground) -> None:
    ground.place("o1")
    _places_metadata.drop_all(ground.engine)

    with pytest.raises(Exception, match=places.name):
        ground.pay()

    assert len(ground.chain()) == 1


def _engines() -> list[Any]:
    return [
        pytest.param(sqlite_engine, id="sqlite"),
        *(
            pytest.param(
                lambda _, level=level: postgresql_engine(level),
                id=f"postgresql {level}",
                marks=pytest.mark.service("postgresql"),
            )
            for level in ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
        ),
        *(
            pytest.param(
                lambda _, level=level: mariadb_engine(level),
                id=f"mariadb {level}",
                marks=pytest.mark.service("mariadb"),
            )
            for level in ("READ COMMITTED", "REPEATABLE READ")
        ),
    ]


@pytest.mark.parametrize("engine_in", _engines())
def test_concurrent_writers_keep_each_aggregates_positions_consecutive(
    engine_in: Any,  # noqa: ANN401
    tmp_path: Path,
) -> None:
    """A writer retries after a version conflict or a lock conflict."""
    with _created(engine_in(tmp_path)) as ground:
        ground.place("hot")

        def work(number: int) -> None:
            for turn in range(8):
                _repeated(lambda turn=turn: ground.place(f"o{number}-{turn}"))
                _repeated(lambda: ground.pay("hot"))

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(work, range(4)))

        chain = ground.chain()
        hot = [link for link in chain if link != ("1.0", "0.0", None)]
        assert len(chain) == 1 + 2 * 32
        assert hot == [(f"{n}.0", f"{n - 1}.0", None) for n in range(2, 34)]


def _repeated(work: Any) -> None:  # noqa: ANN401  # a function
    for _ in range(200):
        try:
            work()
        except sa.orm.exc.StaleDataError, sa.exc.OperationalError, OutboxStoreError:
            continue
        return
    pytest.fail("it never got through")


@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "mariadb", "sqlite"])
def test_the_ddl_creates_the_table(dialect: str) -> None:
    [table] = event_places_ddl(dialect)

    assert table.startswith("CREATE TABLE event_places")


@pytest.mark.parametrize("wrong", [Happened, "test.order", Order(id="1", lines=[])])
def test_only_aggregate_classes_are_accepted(wrong: Any) -> None:  # noqa: ANN401  # intentional
    with pytest.raises(TypeError, match="aggregate_types"):
        EventPlaces([wrong])
