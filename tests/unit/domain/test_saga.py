"""Sagas and scheduled events without a database."""

import datetime as dt
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Saga, handles, starts_with
from pragmatic_ddd.errors import ForeignEventError, SagaCorrelationError, UnitOfWorkError
from tests.support.calls import count_calls

HOUR = dt.timedelta(hours=1)


class Due(DomainEvent, name="saga-test.due"):
    pass


class Reminder(Saga, name="saga-test.reminder"):
    @starts_with(lambda event: event.aggregate_id)
    def due(self, event: Due) -> None:
        self.schedule_event(event, name="again", after=HOUR)


def test_pending_timers_can_be_inspected_but_not_drained():
    saga, event = Reminder.for_key("1"), Due(aggregate_id="1")
    pending = saga.triggered_events
    saga.due(event)
    assert (pending.scheduled()["again"].event, pending.snapshot()) == (event, ())
    with pytest.raises(UnitOfWorkError, match=r"Application\.service"):
        pending.drain()
    saga.cancel_scheduled_event("again")
    assert (pending.scheduled(), pending.cancelled()) == ({}, {"again"})


def test_completion_cancels_timers_and_rejects_new_ones():
    saga, event = Reminder.for_key("1"), Due(aggregate_id="1")
    saga.due(event)
    assert not saga.is_completing
    saga.complete()
    assert (saga.is_completing, saga.triggered_events.scheduled()) == (True, {})
    saga.collect_event(event)
    with pytest.raises(UnitOfWorkError, match="has completed"):
        saga.due(event)


def test_a_timer_costs_the_same_after_many_others():
    saga = Reminder.for_key("1")
    counts = [count_calls(saga.due, Due(aggregate_id="1")) for _ in range(100)]

    assert counts[-1] < 1.2 * counts[1]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({}, "either after"),
        ({"after": HOUR, "at": dt.datetime.now(dt.UTC)}, "either after"),
        ({"after": 30}, "must be a timedelta"),
        ({"after": dt.timedelta.max}, "within 36500 days"),
        ({"at": dt.datetime.fromisoformat("2030-01-01")}, "must have a time zone"),
        ({"at": dt.date(2030, 1, 1)}, "must be a datetime"),
        ({"after": HOUR, "name": ""}, "1 to 200 printable"),
        ({"after": HOUR, "event": Due}, "only collect a DomainEvent"),
        ({"after": HOUR, "event": Due(aggregate_id="2")}, "'2'"),
    ],
)
def test_an_invalid_timer_is_rejected_at_the_call(arguments, text):
    saga = Reminder(id="1")
    with pytest.raises((TypeError, ValueError, ForeignEventError), match=text):
        saga.schedule_event(**({"event": Due(aggregate_id="1"), "name": "x"} | arguments))
    assert not saga.triggered_events


@pytest.mark.parametrize(("kind", "value"), [(sa.Integer, 7), (sa.Uuid, uuid.UUID(int=7))])
def test_a_new_instance_has_a_converted_key_and_its_defaults(kind, value):
    class Mapped(orm.declarative_base(), Saga, name="saga-test.mapped"):
        __tablename__ = "mapped"
        id = sa.Column(kind, primary_key=True)
        count = sa.Column(sa.Integer, default=0)
        items = sa.Column(sa.JSON, default=list)

    saga = Mapped.for_key(str(value))
    assert (saga.id, saga.count, saga.items) == (value, 0, [])
    with pytest.raises(SagaCorrelationError, match="got 'x'"):
        Mapped.for_key("x")


async def coroutine(self, event): ...


def complete(self, event): ...


@pytest.mark.parametrize(
    ("key", "method", "text"),
    [
        (Due, None, "returns the saga's id"),
        ("order_id", None, "returns the saga's id"),
        (complete, None, "returns the saga's id"),
        (repr, coroutine, "coroutine"),
        (repr, complete, "would replace Saga.complete"),
        (repr, lambda _self, _event, _session: None, "only self and the event"),
        (repr, Reminder.due, "marked twice"),
    ],
)
def test_a_misused_decorator_is_rejected(key, method, text):
    with pytest.raises(TypeError, match=text):
        handles(key)(method)
