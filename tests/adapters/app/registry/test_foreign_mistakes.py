"""Foreign messages whose member names or ids would lose data without an error."""

import uuid

import attrs
import orjson
import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events import received_event
from pragmatic_ddd.application.events.formats import checked_formats
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_app import ForeignMessage, JavaBroadcastFormat, JavaFormat
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.adapters.app.registry.test_formats import JAVA, Sparse, copy, read


@attrs.frozen
class Line:
    unit_price: int = 0


class Changed(DomainEvent, name="formats.changed"):
    coupon_id: int | None
    coupon_ids: list[int] | None
    event_ids: list[str] | None
    line: Line | None
    is_paid: bool = False


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Changed))


def read_twice(members, **options):
    java = JavaFormat({"Changed": Changed}, **options)
    message = ForeignMessage(body=copy(members, "Changed"))
    java.decode(message, SERIALIZER)
    return java.decode(message, SERIALIZER).event


@pytest.mark.parametrize(
    "members", ['"coupon_id":7', '"COUPON_ID":7', '"coupon-id":7', '"couponId":7,"coupon_id":8']
)
def test_a_java_member_is_read_whatever_its_separators(members, caplog):
    event = read_twice(members + ',"line":{"unit_price":3},"unrelated":1')

    assert (event.coupon_id, event.line) == (7, Line(3))
    assert not caplog.records


@pytest.mark.parametrize(("member", "field"), [("paid", "is_paid"), ("cuponId", "coupon_id")])
def test_a_similar_java_member_is_logged_once_with_the_fix(member, field, caplog):
    read_twice(f'"{member}":1')

    assert caplog.text.count(f"names={{'{field}': '{member}'}}") == 1


def test_an_explicit_java_name_matches_no_similar_member(caplog):
    event = read_twice('"is_paid":true,"paid":true', names={"is_paid": "isPaid"})

    assert not event.is_paid
    assert not caplog.records


def decoder(**fields):
    return checked_formats({"t": lambda _: Sparse(**{"aggregate_id": "a"} | fields)})["t"]


@pytest.mark.parametrize("null", ["None", "null", "undefined", str(uuid.UUID(int=0))])
def test_the_brokers_id_replaces_a_decoders_null_id(null, caplog):
    format_ = decoder(event_id=null)

    first, redelivered, second = (read(format_, id=broker_id).event_id for broker_id in "112")

    assert first == redelivered != second
    assert len(caplog.records) == 1
    with pytest.raises(EventDeserializationError, match="must set a stable event_id"):
        read(format_)


@pytest.mark.parametrize(
    ("event_id", "aggregate_id", "warnings"),
    [("payment-None", "a", 1), ("1", "None", 1), ("annulled", "Nonesuch", 0)],
)
def test_a_doubtful_id_is_kept_and_logged(event_id, aggregate_id, warnings, caplog):
    event = read(decoder(event_id=event_id, aggregate_id=aggregate_id))

    assert event.event_id == f"t:formats.sparse:{event_id}"
    assert len(caplog.records) == warnings


def test_a_null_id_from_java_is_rejected():
    broadcast = orjson.dumps({"sourceEventId": "null", "aggregateId": "a"})

    with pytest.raises(EventDeserializationError, match=r"eventId.*got 'null'"):
        read(JAVA, copy('"eventId":"null"'))
    with pytest.raises(EventDeserializationError, match=r"sourceEventId.*got 'null'"):
        read(JavaBroadcastFormat(Sparse), broadcast)


def test_a_cloud_event_with_a_null_id_is_rejected():
    attributes = {"specversion": "1.0", "id": "undefined", "type": "paid", "subject": "a"}

    with pytest.raises(EventDeserializationError, match="expected a unique id, got 'undefined'"):
        received_event(attributes, b"{}", where="offset 7")
    assert received_event(attributes | {"id": "undefined-7"}, b"{}", where="offset 8")
