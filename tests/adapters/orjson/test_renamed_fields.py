"""The stored events of a class that redeclared a field of the library stay readable.

Release 1.0.0rc2, which accepted such classes, wrote these payloads.
"""

import datetime as dt

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

POSITION = b'"aggregate_id":"1","operation_code":null,"aggregate_version":1,"event_index":0'
MIDNIGHT = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)


def decoded(event_class, message_id, members):
    message = OutboxMessage(
        message_id=message_id,
        aggregate_type="concert",
        aggregate_id="1",
        aggregate_version=1,
        event_index=0,
        event_type=event_class.event_type,
        event_version=1,
        payload=b"{" + POSITION + b"," + members + b"}",
    )
    serializer = OrjsonEventSerializer(EventTypeRegistry(event_class))
    return EventEncoding(serializer=serializer).decode(message)


def test_a_class_that_drops_its_declaration_reads_the_value_as_the_inherited_field():
    class Booked(DomainEvent, name="concerts.booked"):
        pass

    event = decoded(Booked, "e-1", b'"event_id":"e-1","occurred_at":"2026-01-02T00:00:00+00:00"')

    assert (event.event_id, event.occurred_at) == ("e-1", MIDNIGHT)


def test_an_upcaster_moves_an_id_and_the_event_keeps_the_id_of_its_message():
    def move_id(payload):
        payload["concert_id"] = payload.pop("event_id")
        return payload

    class Booked(DomainEvent, name="concerts.booked", version=2, upcasters={1: move_id}):
        concert_id: int

    event = decoded(Booked, "7", b'"occurred_at":"2026-01-02T00:00:00+00:00","event_id":7')

    assert (event.concert_id, event.event_id, event.occurred_at) == (7, "7", MIDNIGHT)


def test_an_upcaster_moves_a_date_and_gives_the_event_a_time():
    def move_day(payload):
        day = payload["occurred_at"]
        return {**payload, "day": day, "occurred_at": f"{day}T00:00:00+00:00"}

    class Booked(DomainEvent, name="concerts.booked", version=2, upcasters={1: move_day}):
        day: dt.date

    event = decoded(Booked, "e-1", b'"event_id":"e-1","occurred_at":"2026-01-02"')

    assert (event.day, event.occurred_at) == (MIDNIGHT.date(), MIDNIGHT)
