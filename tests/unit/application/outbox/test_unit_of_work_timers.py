"""The changes to timers that ``OutboxRecorder`` and ``EventEncoding`` produce."""

import datetime as dt
import json

import pytest

from pragmatic_ddd.application.outbox import EventEncoding, OutboxRecorder
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.scheduling import ScheduledEvent
from pragmatic_ddd.ports.timers import TimerChange

HOUR = dt.timedelta(hours=1)
NEW_YEAR = dt.datetime(2040, 1, 1, tzinfo=dt.UTC)


class PaymentOverdue(DomainEvent, name="shop.order.payment-overdue"):
    pass


class TimeSerializer:
    """Writes only the event's time."""

    def serialize(self, event):
        return json.dumps(event.occurred_at.isoformat()).encode()

    def deserialize(self, payload, *, event_type, event_version):
        raise NotImplementedError


ENCODING = EventEncoding(serializer=TimeSerializer())
OVERDUE = PaymentOverdue(aggregate_id="o1")


@pytest.fixture
def written():
    return []


@pytest.fixture
def recorder(written):
    return OutboxRecorder(encoding=ENCODING, write=written.append, write_timer=written.append)


@pytest.mark.parametrize(("keyword", "due"), [("after", HOUR), ("at", NEW_YEAR)])
def test_a_timer_has_its_owner_its_name_and_its_due_time(recorder, written, keyword, due):
    recorder.schedule_event("shop.order", "o1", OVERDUE, name="payment", **{keyword: due})

    [timer] = written
    assert (timer.owner, timer.name, timer.due) == (("shop.order", "o1"), "payment", due)


def test_a_scheduled_event_occurs_at_its_due_time(recorder, written):
    recorder.schedule_event("shop.order", "o1", OVERDUE, name="payment", at=NEW_YEAR)

    [timer] = written
    assert json.loads(timer.message.payload) == NEW_YEAR.isoformat()


def test_an_event_gets_a_new_id_each_time_that_it_is_scheduled(recorder, written):
    event_ids = [
        recorder.schedule_event("shop.order", "o1", OVERDUE, name=name, after=HOUR)
        for name in ("reminder", "last-reminder")
    ]

    assert [timer.message.message_id for timer in written] == event_ids
    assert len({OVERDUE.event_id, *event_ids}) == 3


def test_a_cancellation_affects_only_the_named_timer(recorder, written):
    recorder.cancel_scheduled_event("shop.order", "o1", "payment")

    assert written == [TimerChange(owner=("shop.order", "o1"), name="payment")]


def test_a_scheduled_message_has_the_whole_composite_key_of_its_owner():
    scheduled = ScheduledEvent(event=OVERDUE, name="payment", after=HOUR)

    timer = ENCODING.encode_scheduled(scheduled, ("shop.order", "acme/o1"))

    assert timer.message.aggregate == ("shop.order", "acme/o1")
