"""Subscribers cannot starve each other of connections."""

import contextlib
import threading
from collections import Counter

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app.handlers.connection_slots import ConnectionSlots
from tests.support.durable.service import (
    PATIENCE,
    Echo,
    Note,
    Step,
    an_app,
    notes,
    on_postgresql,
    publish,
)
from tests.support.waiting import eventually


@on_postgresql
@pytest.mark.parametrize(("pool_size", "hanging_handlers"), [(3, 2), (6, 4)])
def test_hanging_subscribers_leave_a_connection_to_another(
    new_engine, database, monkeypatch, pool_size, hanging_handlers
):
    monkeypatch.setattr("pragmatic_ddd_app.handlers.connection_slots._SLOW_SECONDS", 0.05)
    app = an_app(new_engine(pool_size=pool_size, max_overflow=0))
    connected = []
    may_return = threading.Event()

    def hang(event: Step, session: orm.Session):
        connected.append(session.connection())
        may_return.wait(PATIENCE.total_seconds())

    for name in ("reserve", "reorder"):
        app.subscriber(name, concurrency=4)(hang)

    @app.subscriber("invoice")
    def invoice(event: Echo, session: orm.Session):
        session.add(Note(label=event.label))

    with app:
        try:
            publish(app, "a1 b1 c1 d1")
            eventually(lambda: len(connected) == hanging_handlers)
            publish(app, "z1", Echo)
            eventually(lambda: notes(database) == ["z1"])
            assert len(connected) == hanging_handlers
        finally:
            may_return.set()
        eventually(lambda: len(connected) == 8)


def test_further_handlers_take_neither_a_reserved_connection_nor_the_last_one():
    engine = sa.create_engine("postgresql+psycopg://", pool_size=9, max_overflow=0)
    slots = ConnectionSlots(engine, dict.fromkeys("abcdefg", 3))

    with slots.slot("a"), slots.slot("a"):
        assert not slots._may_take("a", Counter(a=2), 0)
        assert slots._may_take("b", Counter(a=2), 0)


@pytest.mark.parametrize(("subscribers", "handlers"), [(7, 5), (13, 2), (14, 1), (15, 1), (16, 5)])
def test_the_warning_states_how_many_connections_one_subscriber_gets(subscribers, handlers):
    engine = sa.create_engine("postgresql+psycopg://", pool_size=15, max_overflow=0)
    slots = ConnectionSlots(engine, {str(number): 8 for number in range(subscribers)})

    assert f"at most {handlers} per subscriber" in slots.problem().problem
    with contextlib.ExitStack() as stack:
        for count in range(handlers):
            assert slots._may_take("0", Counter(["0"] * count), 0)
            stack.enter_context(slots.slot("0"))
        assert not slots._may_take("0", Counter(["0"] * handlers), 0)
