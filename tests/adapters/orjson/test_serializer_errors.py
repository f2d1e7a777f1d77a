"""Serializer errors name the declared type and never reveal a value."""

import dataclasses
import datetime as dt
import enum
import uuid
from decimal import Decimal
from typing import Annotated, Any, Literal

import attrs
import orjson
import pydantic
import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events.formats import checked_formats, decode_foreign
from pragmatic_ddd.application.outbox import EventEncoding, OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError
from pragmatic_ddd.ports.foreign_message import ForeignMessage
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_local import InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, TextFormat, ValueCodecs

NUMBER = "4111222233334444"


class Access(enum.Flag):
    READ = 1


@dataclasses.dataclass(frozen=True)
class Card:
    number: str

    def __post_init__(self):
        raise ValueError(f"invalid card {self.number}")


def event_class(annotation, *, version=1, **options):
    class Noted(DomainEvent, name="test.noted", version=version):
        value: annotation = attrs.field(**options)

    return Noted


def payload(value):
    return orjson.dumps({"aggregate_id": "1", "value": value})


def read_error(registry, body):
    with pytest.raises(EventDeserializationError) as caught:
        OrjsonEventSerializer(registry).deserialize(body, event_type="test.noted", event_version=1)
    return caught.value


def assert_hidden(error):
    assert NUMBER not in f"{error} {error!r}"
    assert (error.__cause__, error.__context__) == (None, None)


@pytest.mark.parametrize(
    ("annotation", "value", "ending"),
    [
        (float, None, "expected float, got NoneType"),
        (float | None, "1.5", "expected float, got str"),
        (Access, 1.5, "expected Access, got float"),
        (Decimal | str, {}, "_type is Decimal or str, got one without it"),
    ],
)
def test_an_error_names_the_declared_type(annotation, value, ending):
    assert read_error(EventTypeRegistry(event_class(annotation)), payload(value)).reason.endswith(
        ending
    )


@pytest.mark.parametrize(
    ("annotation", "value", "field"),
    [
        (str, int(NUMBER), "value"),
        (dt.datetime, NUMBER, "value"),
        (Access, int(NUMBER), "value"),
        (uuid.UUID, NUMBER, "value"),
        (Literal["a"], NUMBER, "value"),
        (Decimal | bool, {"_type": NUMBER}, "value"),
        (list[bool], [True, NUMBER], "value[1]"),
        (dict[str, bool], {NUMBER: 1}, "value[...]"),
    ],
)
def test_a_value_is_not_in_a_read_or_write_error(annotation, value, field):
    kind = event_class(annotation)
    registry = EventTypeRegistry(kind)
    with pytest.raises(EventSerializationError) as written:
        OrjsonEventSerializer(registry).serialize(kind(aggregate_id="1", value=value))

    for error in (written.value, read_error(registry, payload(value))):
        assert_hidden(error)
        assert error.field == field


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(Any, {NUMBER: NUMBER + "\ud800"}), (Decimal, Decimal("NaN" + NUMBER))],
)
def test_a_value_that_json_cannot_hold_is_not_quoted(annotation, value):
    event = event_class(annotation)(aggregate_id="1", value=value)
    with pytest.raises(EventSerializationError) as caught:
        OrjsonEventSerializer(EventTypeRegistry()).serialize(event)

    assert_hidden(caught.value)


@pytest.mark.parametrize("value", [[{"number": NUMBER}], {"number": NUMBER}, [NUMBER]])
def test_a_nested_value_is_not_revealed_by_a_validator_or_a_wrong_shape(value):
    annotation = list[Card | None]
    with pytest.raises(ValueError, match=r"Card|list") as caught:
        ValueCodecs().codec(annotation).from_json(value)

    assert_hidden(caught.value)
    assert_hidden(read_error(EventTypeRegistry(event_class(annotation)), payload(value)))


def test_a_value_is_not_revealed_by_an_upcaster_or_the_json_parser():
    kind = event_class(str, version=2)
    registry = EventTypeRegistry(kind)
    registry.register_upcaster(kind, 1, lambda raw: {}[raw["value"]])

    assert_hidden(read_error(registry, payload(NUMBER)))
    assert_hidden(read_error(registry, payload(NUMBER)[:-1]))


def test_a_value_is_not_in_the_log_or_in_last_error(caplog):
    caplog.set_level("DEBUG")
    store = InMemoryOutboxStore()
    store.store([attrs.evolve(a_message(payload=payload(int(NUMBER))), event_type="test.noted")])
    registry = EventTypeRegistry(event_class(str))
    with InMemoryEventManager(OrjsonEventSerializer(registry)) as events:
        OutboxRelay(store=store, publisher=events, config=OutboxRelayConfig()).run_once()

    for text in (store.list_failed()[0].last_error, caplog.text):
        assert "field value: expected str, got int" in text
        assert NUMBER not in text


def test_an_invalid_header_is_not_quoted():
    encoding = EventEncoding(
        serializer=OrjsonEventSerializer(EventTypeRegistry()),
        headers=lambda: {"token": NUMBER + "\n"},
    )
    with pytest.raises(EventSerializationError, match=r"non-printable character U\+000A") as caught:
        encoding.encode(event_class(int)(aggregate_id="1", value=1), aggregate_type="test")

    assert_hidden(caught.value)


def test_an_error_about_a_huge_value_is_short():
    kind = event_class(dt.date)
    registry = EventTypeRegistry(kind)

    assert len(str(read_error(registry, payload("x" * 100_000)))) < 1000
    with pytest.raises(EventSerializationError, match="expected date, got int"):
        OrjsonEventSerializer(registry).serialize(kind(aggregate_id="1", value=10**5000))


def reject(value):
    raise ValueError(f"invalid card {value}")


PLACE = f"ValueError at test_serializer_errors.py:{reject.__code__.co_firstlineno + 1}"


class Wallet(pydantic.BaseModel):
    number: Annotated[str, pydantic.AfterValidator(reject)] = ""
    limits: dict[str, pydantic.PositiveInt] = {}


@pytest.mark.parametrize(
    ("kind", "value", "field", "ending"),
    [
        (event_class(int, validator=attrs.validators.lt(0)), int(NUMBER), "value", "ValueError"),
        (event_class(str, converter=reject), NUMBER, "", PLACE),
        (event_class(Wallet), {"number": NUMBER}, "value.number", PLACE),
        (event_class(Wallet), {"limits": {NUMBER: 0}}, "value.limits", "greater_than"),
    ],
)
def test_a_failed_validator_is_described_by_its_field_and_its_place(kind, value, field, ending):
    error = read_error(EventTypeRegistry(kind), payload(value))

    assert_hidden(error)
    assert error.field == field
    assert error.reason.endswith(f"rejected the values with {ending}")


def test_a_text_format_does_not_reveal_the_value_that_it_rejects():
    codec = ValueCodecs(text_formats={int: TextFormat(write=reject, read=reject)}).codec(int)

    for convert, value in ((codec.to_json, int(NUMBER)), (codec.from_json, NUMBER)):
        with pytest.raises(ValueError, match="expected a valid int") as caught:
            convert(value)
        assert_hidden(caught.value)


@pytest.mark.parametrize(
    "given",
    [
        {"aggregate_id": NUMBER + " "},
        {"aggregate_id": [NUMBER]},
        {"event_id": int(NUMBER)},
        {"occurred_at": NUMBER},
    ],
)
def test_the_validators_of_the_inherited_fields_do_not_quote_their_values(given):
    (field,) = given
    with pytest.raises((TypeError, ValueError), match=f"Noted.{field} must be") as caught:
        event_class(int)(**{"aggregate_id": "1", "value": 1, **given})

    assert_hidden(caught.value)


def test_a_validator_that_runs_again_for_the_id_of_a_message_reveals_nothing():
    def check(event, _attribute, value):
        if event.event_id == "m-1":
            reject(value)

    serializer = OrjsonEventSerializer(EventTypeRegistry(event_class(str, validator=check)))
    message = attrs.evolve(a_message("m-1", payload=payload(NUMBER)), event_type="test.noted")

    with pytest.raises(EventDeserializationError, match="field value: Noted rejected") as caught:
        EventEncoding(serializer=serializer).decode(message)

    assert_hidden(caught.value)


def test_a_decoder_does_not_reveal_the_message_that_it_rejects():
    decoder = checked_formats({"cards": lambda message: reject(message.body)})["cards"]
    message = ForeignMessage(id="m-1", topic="cards", body=NUMBER.encode())
    serializer = OrjsonEventSerializer(EventTypeRegistry())

    with pytest.raises(EventDeserializationError, match="failed with ValueError at") as caught:
        decode_foreign(message, decoder, serializer, where="m-1")

    assert_hidden(caught.value)
