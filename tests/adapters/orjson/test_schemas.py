"""The schemas, their comparison and their samples, checked against what is really decoded."""

import datetime as dt
import enum
import itertools
import json
from dataclasses import dataclass
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Annotated, Any, Generic, Literal, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID

import attrs
import pydantic
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st
from jsonschema import Draft7Validator

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import EventDeserializationError, EventTypeError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, TextFormat, ValueCodecs
from pragmatic_ddd_orjson.contracts.compatibility import mismatches
from pragmatic_ddd_orjson.contracts.lock_file import canonical
from pragmatic_ddd_orjson.contracts.samples import samples_of
from tests.adapters.orjson.everything import (
    EVENTS,
    Card,
    Cash,
    Currency,
    Everything,
    Priority,
    Tree,
)

T = TypeVar("T")
Count = NewType("Count", int)
Access = enum.Flag("Access", "READ WRITE")
MoreAccess = enum.Flag("MoreAccess", "READ WRITE RUN")
Bits = enum.IntFlag("Bits", "FIRST SECOND")


@dataclass
class Box(Generic[T]):
    number: T


class Partial(TypedDict):
    number: NotRequired[str]


class Model(pydantic.BaseModel):
    number: str = pydantic.Field(default="x", alias="Number")


@attrs.frozen
class Sku:
    text: str


@attrs.frozen
class Negation:
    operand: "Negation | Sum | bool"


@attrs.frozen
class Sum:
    terms: "tuple[Negation | Sum, ...]"


@attrs.frozen
class SparseTree:
    value: int
    children: "tuple[Tree | None, ...]"


class Reply(DomainEvent, name="test.reply"):
    to: "Reply | None" = None


class TheRest(DomainEvent, name="test.rest"):
    access: Access
    bits: Bits
    box: Box[int]
    partial: Partial
    model: Model
    root: pydantic.RootModel[int]
    url: pydantic.HttpUrl
    addresses: dict[IPv4Address, IPv4Address]
    choice: Literal["a", 1, True, b"x", Currency.EUR]
    count: Annotated[Count, "pieces"]
    empty: tuple[()]
    none: None
    bare: list
    tagged: float | bool | Currency | list[int] | Partial | Model | Sku | dt.date
    expression: Negation | Sum
    reply: Reply


MODELS = st.builds(Model, Number=st.text())
THE_REST = st.builds(
    TheRest,
    aggregate_id=st.just("1"),
    access=st.integers(0, 3).map(Access),
    bits=st.integers(0, 2**60).map(Bits),
    box=st.builds(Box, st.integers()),
    partial=st.from_type(Partial),
    model=MODELS,
    root=st.integers().map(pydantic.RootModel[int]),
    url=st.just("https://example.org/a").map(
        pydantic.TypeAdapter(pydantic.HttpUrl).validate_python
    ),
    addresses=st.dictionaries(st.ip_addresses(v=4), st.ip_addresses(v=4), max_size=2),
    choice=st.sampled_from(["a", 1, True, b"x", Currency.EUR]),
    count=st.integers(),
    empty=st.just(()),
    none=st.none(),
    bare=st.lists(st.booleans() | st.text(), max_size=2),
    tagged=st.sampled_from([1.5, 1, 2**60, True, Currency.EUR, [1], {}, Sku("a")])
    | MODELS
    | st.dates(),
    expression=st.recursive(
        st.builds(Negation, st.booleans()),
        lambda inner: st.builds(Negation, inner) | st.builds(Sum, st.tuples(inner, inner)),
        max_leaves=4,
    ),
    reply=st.just(Reply(aggregate_id="1", to=Reply(aggregate_id="2"))),
)
CODECS = ValueCodecs(
    text_formats={
        IPv4Address: TextFormat(str, IPv4Address),
        Sku: TextFormat(lambda sku: sku.text, Sku),
    }
)
SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(codecs=CODECS))

# Each type with values that distinguish it from the others.
VALUES = {
    str: ["a b"],
    int: [9, 2**60],
    float: [1.5, 9, 2**60],
    bool: [True, False],
    Decimal: [Decimal("1.5")],
    bytes: [b"xy"],
    UUID: [UUID(int=2**127 - 1)],
    dt.date: [dt.date(2026, 1, 2)],
    dt.datetime: [dt.datetime(2026, 1, 2, tzinfo=dt.UTC)],
    dt.timedelta: [dt.timedelta(seconds=1.5)],
    Currency: list(Currency),
    Literal["eur"]: ["eur"],
    Literal[1]: [1],
    Literal[True]: [True],
    Literal[4]: [4],
    Priority: list(Priority),
    Access: [Access(3)],
    MoreAccess: [MoreAccess(7)],
    Bits: [Bits(9), Bits(2**60)],
    str | None: ["a b", None],
    int | str: [9, 2**60, "a b"],
    float | str: [1.5, 9, "a b"],
    list[str]: [[], ["a b"]],
    frozenset[Currency]: [frozenset(), frozenset(Currency)],
    tuple[str, str]: [("a", "b")],
    tuple[str, int]: [("a", 9)],
    tuple[str]: [("a",)],
    tuple[()]: [()],
    dict[str, str]: [{}, {"number": "a"}],
    dict[int, str]: [{}, {1: "a"}],
    dict[str, Any]: [{}, {"number": []}],
    Card: [Card("a")],
    Box[int]: [Box(9)],
    Partial: [{}, {"number": "a"}],
    Model: [Model()],
    Card | Cash: [Card("a"), Cash(Decimal(1))],
    Card | Cash | Tree: [Card("a"), Cash(Decimal(1)), Tree(1)],
    Card | Decimal: [Card("a"), Decimal(1)],
    Tree: [Tree(1, (Tree(2),))],
    SparseTree: [SparseTree(1, (Tree(2), None))],
    Negation: [Negation(Sum((Negation(operand=True),)))],
    Negation | Sum: [Negation(operand=True), Sum(())],
    Any: [None, [], 1],
}


class Code:
    """An application with one event, whose only field has the given type."""

    def __init__(self, annotation):
        self.annotation = annotation
        namespace = {"__annotations__": {"title": annotation}}
        self.event = type("Event", (DomainEvent,), namespace, name="test.event")
        self.serializer = OrjsonEventSerializer(EventTypeRegistry(self.event, codecs=CODECS))
        self.schema = canonical(self.serializer.schema_of(self.event))
        events = [self.event(aggregate_id="1", title=title) for title in VALUES[annotation]]
        self.payloads = list(map(self.serializer.serialize, events))

    def reads(self, payload):
        try:
            self.serializer.deserialize(payload, event_type="test.event", event_version=1)
        except EventDeserializationError:
            return False
        return True


@pytest.fixture(scope="module")
def codes():
    return list(map(Code, VALUES))


@pytest.mark.parametrize(("kind", "events"), [(Everything, EVENTS), (TheRest, THE_REST)])
@pytest.mark.parametrize("count", [40, pytest.param(1000, marks=pytest.mark.slow)])
def test_every_generated_event_validates_against_its_schema(kind, events, count):
    schema = SERIALIZER.schema_of(kind)
    Draft7Validator.check_schema(schema)
    validator = Draft7Validator(schema)

    @seed(1)
    @settings(
        max_examples=count, deadline=None, database=None, suppress_health_check=list(HealthCheck)
    )
    @given(events)
    def validate(event):
        payload = json.loads(SERIALIZER.serialize(event))
        validator.validate(payload)
        assert list(payload) == list(schema["properties"])

    validate()


def test_the_verdict_on_every_change_of_type_matches_the_decoder(codes):
    wrong = [
        (writer.annotation, reader.annotation)
        for writer, reader in itertools.product(codes, repeat=2)
        if all(map(reader.reads, writer.payloads)) == bool(mismatches(writer.schema, reader.schema))
    ]

    assert wrong == []


def test_the_samples_of_a_schema_can_be_decoded(codes):
    for code in codes:
        samples = samples_of(code.schema)
        assert samples
        assert all(code.reads(json.dumps(sample).encode()) for sample in samples), code.annotation


def test_a_recursive_event_has_its_fields_at_the_root():
    schema = SERIALIZER.schema_of(Reply)

    assert schema["required"] == ["aggregate_id"]
    assert Draft7Validator(schema).is_valid({"aggregate_id": "1", "to": {"aggregate_id": "2"}})
    assert not Draft7Validator(schema).is_valid({"aggregate_id": "1", "to": {"aggregate_id": 2}})


def test_a_schema_can_be_modified_without_affecting_the_next():
    SERIALIZER.schema_of(Everything)["properties"]["number"]["type"].clear()

    assert SERIALIZER.schema_of(Everything)["properties"]["number"]["type"] == ["integer", "string"]


def test_only_an_event_class_has_a_schema():
    with pytest.raises(EventTypeError, match="expected a DomainEvent subclass"):
        SERIALIZER.schema_of(Card)


def test_an_attrs_class_with_a_text_format_round_trips_in_a_union():
    codec = CODECS.codec(Sku | str)

    assert codec.from_json(json.loads(json.dumps(codec.to_json(Sku("a"))))) == Sku("a")
