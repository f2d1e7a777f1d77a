"""Events from other systems: structured mode, its limits, and attributes that fill in the body."""

import datetime as dt
import json
import tracemalloc

import attrs
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events import attributes_of, received_event
from pragmatic_ddd.application.events.wire_format import MAX_ENVELOPE_BYTES
from pragmatic_ddd.application.inputs.json_members import MAX_MEMBERS, members_of
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_local import InMemoryEventManager, ThreadPoolEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class Noted(DomainEvent, name="foreign.noted"):
    pass


REQUIRED = {"specversion": "1.0", "id": "e1", "type": "foreign.noted", "subject": "acme/1"}
ALL = {
    **REQUIRED,
    "time": "2020-01-02T00:00:00Z",
    "operationcode": "note",
    "aggregateversion": "3",
    "eventindex": "2",
}
TEXT = st.text('"\\{}[],: aé\n', max_size=6)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | TEXT,
    lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner),
    max_leaves=8,
)


def read(attributes, body, **options: object):
    return received_event(attributes, body, where="message 7", **options).message


def envelope(members):
    return json.dumps(REQUIRED).encode()[:-1] + b"," + members + b"}"


@pytest.fixture(params=[InMemoryEventManager, ThreadPoolEventManager])
def consume(request):
    handled = []
    manager = request.param(serializer=OrjsonEventSerializer(EventTypeRegistry(Noted)))
    manager.register_subscriber("notes", Noted, handled.append)

    def consume(attributes, **body: object):
        manager.publish_stored(read(attributes, json.dumps({"aggregate_id": "1", **body}).encode()))
        return handled.pop()

    with manager:
        yield consume


@pytest.mark.parametrize("body", [{}, {"cause": {"occurred_at": "1999-01-01T00:00:00Z"}}])
def test_attributes_fill_in_what_the_body_leaves_out(consume, body):
    assert consume(ALL, **body) == Noted(
        aggregate_id="1",
        event_id="e1",
        occurred_at=dt.datetime(2020, 1, 2, tzinfo=dt.UTC),
        operation_code="note",
        aggregate_version=3,
        event_index=2,
    )


def test_only_the_id_overrides_the_body(consume):
    own = {"operation_code": "own", "aggregate_version": 9, "event_index": 8}

    event = consume(ALL, cause={}, event_id="own", occurred_at="1999-01-01T00:00:00Z", **own)

    assert event == Noted(
        aggregate_id="1", event_id="e1", occurred_at=dt.datetime(1999, 1, 1, tzinfo=dt.UTC), **own
    )


def test_an_invalid_time_is_logged(consume, caplog):
    assert consume({**ALL, "time": "yesterday"}).event_id == "e1"
    assert "event e1 has an invalid time" in caplog.text


def test_a_missing_subject_is_read_from_the_body():
    attributes = {**REQUIRED, "subject": ""}

    assert read(attributes, b'{"aggregate_id": "1"}').aggregate_id == "1"
    with pytest.raises(EventDeserializationError, match=r"subject.*missing"):
        read(attributes, b'{"cause": {"aggregate_id": "1"}}')


def test_a_delayed_copy_of_a_dead_letter_is_still_redriven():
    letter = read(REQUIRED, b"{}", topic="shop-dead-letter")

    assert read(attributes_of(letter), b"{}", topic="shop-delay").headers == {"redriven": "true"}


def test_the_data_of_an_envelope_keeps_its_bytes():
    data = b'{ "total": 0.10000000000000000001, "note": "}\\"" }'

    assert read({}, envelope(b'"data": ' + data)).payload == data


def test_a_body_in_binary_mode_is_never_unwrapped():
    body = envelope(b'"data": {}')

    assert read(REQUIRED, body).payload == body


def test_json_that_only_mentions_specversion_is_not_an_event():
    with pytest.raises(EventDeserializationError) as caught:
        read({}, b'{"type": "log", "text": "specversion"}')

    assert (caught.value.event_type, caught.value.field) == ("", "attributes['specversion']")


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        (b'"data": null', "got neither"),
        (b'"data": 5', "got int"),
        (b'"data_base64": "!"', "expected base64"),
        (b'"data": {}, "type": []', "'type' must be a scalar"),
        (b'"data": {}, "correlationid": "\\ud800"', "surrogates"),
        (b'"data": {}, "eventindex": 1.5', "expected an integer"),
        (b'"data": {}, "specversion": "0.3"', "1.0"),
        (b'"data": {', "unbalanced"),
        (b'"data": {},', "invalid JSON"),
        (b'"data": "\xff"', "UTF-8"),
    ],
)
def test_an_invalid_envelope_is_rejected(members, reason):
    with pytest.raises(EventDeserializationError, match=f"message 7.*{reason}"):
        read({}, envelope(members))


def test_size_limits():
    largest = envelope(b'"data": {}').ljust(MAX_ENVELOPE_BYTES)
    assert read({}, largest).payload == b"{}"
    with pytest.raises(EventDeserializationError, match="at most 8388608 bytes, got 8388609"):
        read({}, largest + b" ")


def test_headers_of_any_size_that_can_be_written_can_be_read():
    headers = {f"[{number}]": '{"é\\' * 1024 for number in range(300)}
    message = attrs.evolve(read(REQUIRED, b"{}"), headers=headers)

    assert read(attributes_of(message), b"{}").headers == headers


@pytest.mark.parametrize("template", ["[%s0]", '{"a": [%s0]}', '{"a": "b", "c": {"d": [%s0]}}'])
def test_large_nested_headers_are_rejected_before_they_are_parsed(template):
    with pytest.raises(EventDeserializationError, match="expected one JSON object of strings"):
        read({**REQUIRED, "headers": template % ("[]," * 2**19)}, b"{}")


@pytest.mark.parametrize("value", [0, "text", {}])
def test_member_limit(value):
    members = dict.fromkeys(range(MAX_MEMBERS), value)
    assert len(members_of(json.dumps(members).encode())) == MAX_MEMBERS
    with pytest.raises(ValueError, match="at most 1024 members"):
        members_of(json.dumps({**members, "extra": value}).encode())


def test_nested_data_is_not_parsed():
    data = b"[" * 50_000 + b'"' + b"\\n" * 200_000 + b'"' + b"]" * 50_000
    body = envelope(b'"data": ' + data)

    tracemalloc.start()
    try:
        assert read({}, body).payload == data
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 5 * len(body)


@given(st.dictionaries(TEXT, VALUES))
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_members_agree_with_a_json_parser(document):
    members = members_of(json.dumps(document, ensure_ascii=False).encode())

    assert {
        name: json.loads(value) if isinstance(value, bytes) else value
        for name, value in members.items()
    } == document
