"""pydantic models and TypedDicts as event fields."""

import datetime as dt
import enum
from decimal import Decimal
from typing import Annotated, Generic, Literal, NotRequired, Required, TypedDict, TypeVar

import orjson
import pydantic
import pytest
import sqlmodel
import typing_extensions
from pydantic import BaseModel, Field

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError, EventTypeError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.script import run_program

T = TypeVar("T")
NOON = dt.datetime(2026, 1, 2, 12, tzinfo=dt.UTC)


class Line(BaseModel):
    price: Decimal
    count: int = Field(default=1, gt=0)


class Basket(BaseModel, frozen=True):
    lines: list[Annotated[Line, {"unhashable": "metadata"}]]
    parent: "Basket | None" = None


class Box(BaseModel, Generic[T]):
    item: T


class Link(BaseModel, strict=True):
    url: pydantic.AwareDatetime | str
    skus: tuple[str, ...] = ()


class Site(BaseModel):
    url: pydantic.HttpUrl


class Aliased(BaseModel):
    first: int = Field(alias="second")
    second: int = Field(alias="third")


class Doubled(BaseModel):
    number: Annotated[int, pydantic.AfterValidator(lambda number: number * 2)]


class Open(BaseModel, extra="allow"):
    _note: str = ""


class Card(BaseModel):
    pin: str = Field(repr=False, max_length=4)


class Excluding(BaseModel):
    secret: str = Field(exclude=True)


class Colour(enum.Enum):
    RED = "red"


class Encoded(typing_extensions.TypedDict):
    default: pydantic.Base64Bytes


class Values(BaseModel, Generic[T], use_enum_values=True):
    item: T


class Row(sqlmodel.SQLModel):
    at: pydantic.AwareDatetime


class StoredRow(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)


class Address(TypedDict):
    city: str
    since: "NotRequired[dt.date]"


class Node(typing_extensions.TypedDict, Generic[T], total=False):
    value: Required[typing_extensions.ReadOnly[T]]
    cards: list[Card]


class Tree(TypedDict):
    children: list["Tree"]


def an_event(annotation, value=None):
    class Happened(DomainEvent, name="members.happened"):
        field: annotation

    event = Happened(aggregate_id="1", field=value)
    return event, OrjsonEventSerializer(EventTypeRegistry(Happened))


def read(annotation, raw):
    event, serializer = an_event(annotation)
    payload = orjson.dumps({"aggregate_id": "1", "field": raw})
    return serializer.deserialize(payload, event_type=event.event_type, event_version=1).field


def an_open_model_with_a_note():
    model = Open()
    model._note = "lost"  # a private attribute is the subject
    return model


@pytest.mark.parametrize(
    ("annotation", "value", "raw"),
    [
        (Line, Line(price=Decimal("1.10")), {"price": "1.10", "count": 1}),
        (
            Basket,
            Basket(lines=[], parent=Basket(lines=[Line(price=1, count=2**60)])),
            {
                "lines": [],
                "parent": {"lines": [{"price": "1", "count": str(2**60)}], "parent": None},
            },
        ),
        (Box[bytes], Box[bytes](item=b"\xff"), {"item": "/w=="}),
        (Link, Link(url="a", skus=("b",)), {"url": "a", "skus": ["b"]}),
        (pydantic.RootModel[set[int]], pydantic.RootModel[set[int]]({1}), {"root": [1]}),
        (
            Values[Box[Colour]],
            Values[Box[Colour]](item=Box[Colour](item=Colour.RED)),
            {"item": {"item": "red"}},
        ),
        (Row, Row(at=NOON), {"at": NOON.isoformat()}),
        (Line | Card, Card(pin="1"), {"_type": "Card", "pin": "1"}),
        (Address, {"city": "Oslo"}, {"city": "Oslo"}),
        (Address, {"city": "", "since": NOON.date()}, {"city": "", "since": "2026-01-02"}),
        (Address | str, {"city": "Oslo"}, {"_type": "dict", "_value": {"city": "Oslo"}}),
        (Node[Decimal], {"value": Decimal("1.0")}, {"value": "1.0"}),
        (Tree, {"children": [{"children": []}]}, {"children": [{"children": []}]}),
        (
            Link,
            Link(url=NOON),
            {"url": {"_type": "datetime", "_value": NOON.isoformat()}, "skus": []},
        ),
        (Site, Site(url="https://a.test"), {"url": "https://a.test/"}),
        (Aliased, Aliased(second=1, third=2), {"first": 1, "second": 2}),
    ],
)
def test_a_value_round_trips_in_the_format_of_a_dataclass(annotation, value, raw):
    event, serializer = an_event(annotation, value)

    assert orjson.loads(serializer.serialize(event))["field"] == raw
    assert read(annotation, raw) == value
    assert repr(read(annotation, raw)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (Line, {"price": 1}, "field field: expected Line, got dict"),
        (Line, Line.model_construct(price=1.5), "field.price: expected Decimal, got float"),
        (Line, Line.model_construct(), "field.price: is missing"),
        (Line, Line.model_construct(price=Decimal(1), count=0), "count: Line .* greater_than"),
        (Line, type("Gift", (Line,), {"__module__": __name__})(price=1), "subclass Gift"),
        (Doubled, Doubled(number=1), "field.number: the validators of Doubled would change it"),
        (Open, Open(colour="red"), "attributes of Open would be lost"),
        (Open, an_open_model_with_a_note(), "attributes of Open would be lost"),
        (Address, {"city": 1}, "field.city: expected str, got int"),
        (Address, {}, "field.city: is missing"),
        (Address, {"city": "", "zip": 1}, r"field\[\.\.\.\]: is not a key of Address"),
        (Address, {"city": "\ud800"}, "field.city: .* lone surrogate"),
        (Node[int], {}, "field.value: is missing"),
    ],
)
def test_a_value_that_would_not_round_trip_is_rejected(annotation, value, message):
    event, serializer = an_event(annotation, value)

    with pytest.raises(EventSerializationError, match=message):
        serializer.serialize(event)


@pytest.mark.parametrize(
    ("annotation", "raw", "message"),
    [
        (Line, {"price": "1", "count": 1.0}, "field.count: expected int, got float"),
        (Line, {"price": "1", "count": 0}, "count: Line rejected the values with greater_than"),
        (Line, {}, "field.price: is missing"),
        (Line, [], "expected Line, got list"),
        (Address, {"city": None}, "field.city: expected str"),
        (Address, {}, "field.city: is missing"),
    ],
)
def test_an_invalid_payload_is_rejected(annotation, raw, message):
    with pytest.raises(EventDeserializationError, match=message):
        read(annotation, raw)


def test_unknown_members_are_ignored_and_defaults_may_be_missing():
    assert read(Line, {"price": "1", "new": 1}) == Line(price=1)
    assert read(Address, {"city": "Oslo", "new": 1}) == {"city": "Oslo"}


@pytest.mark.parametrize(
    ("annotation", "message"),
    [
        (Excluding, "field.secret: has exclude=True"),
        (Values[Colour], "field.item: .* use_enum_values=True: remove"),
        (Values[list[Colour] | None], "field.item: .* use_enum_values=True"),
        (Values[Literal[Colour.RED]], "field.item: .* use_enum_values=True"),
        (Box[pydantic.Json[list[int]]], "field.item: is decoded by Json"),
        (Box[pydantic.Base64Str], "field.item: is decoded by Json or a Base64 type"),
        (Box[list[pydantic.Base64UrlBytes | None]], "field.item: is decoded"),
        (Box[Encoded], "default: is decoded"),
        (StoredRow, "StoredRow is an entity"),
        (Box[pydantic.SecretStr], "field.item: .* is not a supported type"),
        (Address | Tree, "a TypedDict is a dict"),
    ],
)
def test_a_type_that_cannot_round_trip_is_rejected_at_registration(annotation, message):
    with pytest.raises(EventTypeError, match=message):
        an_event(annotation)


def test_errors_do_not_show_a_hidden_field():
    with pytest.raises(EventDeserializationError) as caught:
        read(Node[int], {"value": 1, "cards": [{"pin": 98765}]})
    assert "98765" not in str(caught.value)
    with pytest.raises(EventDeserializationError) as caught:
        read(Card, {"pin": "98765"})
    assert caught.value.__cause__ is None


def test_the_size_and_depth_limits_apply():
    event, serializer = an_event(Box[str], Box[str](item="x" * 2000))
    assert serializer.exceeds_size(event, 1000)

    tree = {"children": []}
    tree["children"].append(tree)
    event, serializer = an_event(Tree, tree)
    with pytest.raises(EventSerializationError, match="nested too deeply"):
        serializer.serialize(event)


def test_a_snapshot_shares_nothing_mutable_with_a_frozen_model():
    basket = Basket(lines=[Line(price=1)])
    snapshot = snapshot_of(an_event(Basket, basket)[0])

    basket.lines[0].count = 2
    basket.lines.clear()

    assert snapshot.field == Basket(lines=[Line(price=1)])


@pytest.mark.extended
def test_the_serializer_does_not_import_pydantic():
    done = run_program("tests.adapters.orjson.programs.members:import_the_serializer")

    assert done.returncode == 0, done.stderr
