"""Values whose class is not exactly the declared one."""

import collections
import datetime as dt
import enum
import types
from collections.abc import Mapping, Sequence
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, Any, NamedTuple

import attrs
import orjson
import pydantic
import pytest

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, ValueCodecs
from pragmatic_ddd_orjson.java_values import JavaValues
from tests.adapters.orjson.test_serializer_errors import event_class

Colour = enum.Enum("Colour", {"RED": "red"}, type=str)


class Row(NamedTuple):
    items: list[int]


@attrs.frozen
class Path:
    steps: Sequence[int]


def unequal(base, *arguments):
    return type("Unequal", (base,), {"__eq__": lambda *_: False})(*arguments)


@pytest.mark.parametrize(
    ("annotation", "value", "plain"),
    [
        (Decimal, sum([]), Decimal(0)),
        (Decimal | None, 0, Decimal(0)),
        (Decimal | str, 0, Decimal(0)),
        (Decimal | int, 0, 0),
        (str | int, Colour.RED, "red"),
        (float, HTTPStatus.OK, 200),
        (dict[int, str], {HTTPStatus.OK: Colour.RED}, {200: "red"}),
        (tuple[list[int]], Row([1]), ([1],)),
        (Any, [collections.OrderedDict({Colour.RED: HTTPStatus.OK})], [{"red": 200}]),
        (Sequence[int], range(2), [0, 1]),
        (Sequence[str] | str, ("a",), ["a"]),
        (Sequence[str] | str, "a", "a"),
        (Mapping[str, int] | int, collections.ChainMap({"a": 1}), {"a": 1}),
    ],
)
def test_a_value_is_written_and_read_like_the_plain_one(annotation, value, plain):
    codec = ValueCodecs().codec(annotation)

    payload = orjson.dumps(codec.to_json(value))

    assert payload == orjson.dumps(codec.to_json(plain))
    assert repr(codec.from_json(orjson.loads(payload))) == repr(plain)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Decimal, 1.0),
        (Decimal, True),
        (Decimal | str, True),
        (int, True),
        (float, True),
        (dt.date, dt.datetime(2026, 1, 2, tzinfo=dt.UTC)),
        (list[int], (1,)),
        (Sequence[str], "abc"),
        (Sequence[int], {1}),
        (Mapping[str, int], [("a", 1)]),
        (Mapping[str, int], unequal(dict)),
        (list[int], unequal(list)),
        (float, unequal(float, 1)),
        (Any, unequal(str, "a")),
    ],
)
def test_any_other_value_is_rejected_with_a_remedy(annotation, value):
    with pytest.raises(ValueError, match="convert the value, or change the field's annotation"):
        ValueCodecs().codec(annotation).to_json(value)


def test_a_typed_id_still_need_not_equal_its_plain_value():
    codec = ValueCodecs().codec(tuple[str, int])

    assert codec.to_json((unequal(str, "a"), unequal(int, 1))) == ["a", 1]


@pytest.mark.parametrize("annotation", [set[Sequence[int]], frozenset[Path]])
def test_a_set_cannot_hold_what_is_read_as_a_list(annotation):
    with pytest.raises(TypeError, match="cannot be in a set"):
        ValueCodecs().codec(annotation)


def test_abstract_collections_have_the_schema_of_a_list_and_a_dict():
    schema_of = OrjsonEventSerializer(EventTypeRegistry()).schema_of
    abstract = event_class(Sequence[int] | Mapping[str, int])

    assert schema_of(abstract) == schema_of(event_class(list[int] | dict[str, int]))


def test_the_java_format_converts_the_items_of_abstract_collections():
    values = JavaValues(ValueCodecs(), None, {}, MisuseLog(__name__))

    assert values.write({"red": ["red"]}, Mapping[Colour, Sequence[Colour]]) == {"RED": ["RED"]}


@pytest.mark.parametrize("wrap", [Row, lambda items: types.MappingProxyType({0: items})])
def test_a_later_change_does_not_reach_a_collected_event(wrap):
    items = [1]
    snapshot = snapshot_of(event_class(Any)(aggregate_id="1", value=wrap(items)))

    items.append(2)

    assert snapshot.value == wrap([1])


def test_a_collected_value_keeps_its_behaviour():
    row = type("NotedRow", (Row,), {})([1])
    row.note = "urgent"
    counts = types.MappingProxyType(collections.Counter())

    snapshot = snapshot_of(event_class(Any)(aggregate_id="1", value=[row, counts]))

    assert snapshot.value[0].note == "urgent"
    assert snapshot.value[1]["missing"] == 0


def validated_by(check, annotation):
    @attrs.frozen
    class Checked:
        content: annotation = attrs.field(validator=lambda _owner, _field, value: check(value))

    return Checked


@pytest.mark.parametrize(
    ("annotation", "value", "check"),
    [
        (Sequence[int], (1,), hash),
        (Path, Path((1,)), hash),
        (dict[str, int], collections.Counter(), lambda counts: counts.total()),
        (Mapping[str, int], collections.ChainMap(), lambda chain: chain.maps),
        (Decimal, 1, lambda amount: amount * 1.5),
        (str, Colour.RED, lambda colour: colour.name),
    ],
)
def test_a_validator_must_accept_what_is_read(annotation, value, check):
    strict = validated_by(check, annotation)
    lenient = validated_by(repr, annotation)

    ValueCodecs().codec(lenient).to_json(lenient(value))
    with pytest.raises(ValueError, match="make the validators accept the declared types"):
        ValueCodecs().codec(strict).to_json(strict(value))


def test_a_pydantic_validator_must_accept_what_is_read():
    class Route(pydantic.BaseModel):
        stops: Annotated[Sequence[int], pydantic.AfterValidator(lambda row: hash(row) and row)]

    with pytest.raises(ValueError, match="make the validators accept the declared types"):
        ValueCodecs().codec(Route).to_json(Route(stops=(1,)))


def test_writing_the_declared_type_runs_no_validator():
    seen = []
    kind = validated_by(seen.append, Sequence[int])

    ValueCodecs().codec(tuple[Decimal, kind]).to_json((0, kind([1])))

    assert seen == [[1]]
