"""A value of a generated class reads back equal, or is rejected when it is written."""

import collections
import dataclasses
import enum
import html
import http
import itertools
import types
import uuid
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any

import attrs
import pydantic
import pytest
import sqlalchemy as sa
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st
from sqlalchemy.ext.mutable import MutableDict, MutableList, MutableSet

from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ExactDecimalType, ValueObjectType
from pragmatic_ddd_sqlalchemy.errors import ColumnValueError
from tests.adapters.sqlalchemy.values import channels
from tests.support.warning_codes import warning_codes

Status = enum.StrEnum("Status", ["OPEN"])
Colour = enum.Enum("Colour", {"RED": "red"}, type=str)
Ratio = type("Ratio", (float,), {})
Row = collections.namedtuple("Row", ["first"])  # noqa: PYI024  # holds any type

_NUMBERS = st.integers(-(10**6), 10**6)
_TEXTS = st.text("aB &é", max_size=4)
_COLUMN_TYPES = {
    int: sa.Integer,
    str: sa.Text,
    uuid.UUID: sa.Uuid,
    Decimal: ExactDecimalType(12, 2),
}
_serials = itertools.count()


@attrs.frozen
class Case:
    """A value with its annotation, and the ``shape`` in which it must arrive."""

    annotation: Any
    value: Any
    expected: Any
    fields: dict[str, "Case"] = attrs.field(factory=dict, repr=False)


def shape(value):
    """Return a value with its exact classes, at any depth."""
    kind = type(value)
    if kind in (list, tuple):
        return kind, [shape(item) for item in value]
    if kind is dict:
        return kind, {key: shape(item) for key, item in value.items()}
    if kind.__name__.startswith("Generated"):
        return kind, {name: shape(getattr(value, name)) for name in ("first", "second")}
    return kind, value


def scalars_of(annotation, values, read_as=None):
    return values.map(lambda value: Case(annotation, value, shape((read_as or annotation)(value))))


EXACT = scalars_of(int, _NUMBERS) | scalars_of(str, _TEXTS)
ORDINARY = st.one_of(
    EXACT,
    scalars_of(int, st.sampled_from(http.HTTPStatus)),
    scalars_of(str, st.sampled_from([Status.OPEN, Colour.RED]), lambda member: member.value),
    scalars_of(float, st.floats(-1e6, 1e6).map(Ratio)),
    scalars_of(Decimal, _NUMBERS | st.decimals(-100, 100, places=2)),
    scalars_of(dict[str, int], _TEXTS.map(collections.Counter), dict),
    scalars_of(set[int], st.sets(_NUMBERS, max_size=3).map(MutableSet), set),
)

# Each is an annotation, a converter and its inputs.
IDEMPOTENT = [
    (int, None, _NUMBERS),
    (int, abs, _NUMBERS),
    (str, str.lower, _TEXTS),
    (uuid.UUID, lambda value: uuid.UUID(str(value)), st.uuids().map(str)),
    (int, lambda euros: euros * 100, st.just(0)),
    (str, html.escape, st.just("tea")),
]
CHANGING = [
    (int, lambda euros: euros * 100, _NUMBERS.filter(bool)),
    (int, lambda cents: cents // 100, st.integers(100, 10**6)),
    (str, html.escape, _TEXTS.map("&{}".format)),
    (uuid.UUID, uuid.UUID, st.uuids().map(str)),
    (list[int], lambda items: items.append(0) or items, st.lists(_NUMBERS, max_size=2)),
]


def a_class(style, annotations, convert):
    """Return a frozen class that applies ``convert`` to its field ``first``."""

    def post_init(self):
        object.__setattr__(self, "first", convert(self.first))

    def init(self, first, second):
        object.__setattr__(self, "first", convert(first))
        object.__setattr__(self, "second", second)

    name = f"Generated{next(_serials)}"
    if style == "pydantic":
        if convert:
            declared = annotations["first"]
            annotations["first"] = Annotated[declared, pydantic.BeforeValidator(convert)]
        namespace = {"__annotations__": annotations, "__module__": __name__}
        return type(
            name, (pydantic.BaseModel,), namespace, frozen=True, arbitrary_types_allowed=True
        )
    library, member = style.split()
    implementation = {"first": attrs.field(converter=convert), "__init__": init}.get(
        member, post_init
    )
    members = {member: implementation} if convert else {}
    kind = type(name, (), {"__annotations__": annotations, **members})
    return attrs.frozen(kind) if library == "attrs" else dataclasses.dataclass(frozen=True)(kind)


STYLES = [
    "attrs first",
    "attrs __attrs_post_init__",
    "attrs __init__",
    "dataclass __post_init__",
    "dataclass __init__",
    "pydantic",
]


@st.composite
def classes_of(draw, contents, converters=IDEMPOTENT):
    annotation, convert, inputs = draw(st.sampled_from(converters))
    second = draw(contents)
    style = draw(st.sampled_from(STYLES))
    kind = a_class(style, {"first": annotation, "second": second.annotation}, convert)
    value = kind(first=draw(inputs), second=second.value)
    first = Case(annotation, value.first, shape(value.first))
    expected = (kind, {"first": first.expected, "second": second.expected})
    return Case(kind, value, expected, {"first": first, "second": second})


@st.composite
def collections_of(draw, contents, *, is_exact):
    item = draw(contents)
    kind = item.annotation
    items = [item.value]
    entries = {"key": item.value}
    as_list = (list, [item.expected])
    as_dict = (dict, {"key": item.expected})
    cases = [Case(list[kind], items, as_list), Case(dict[str, kind], entries, as_dict)]
    if not is_exact:
        cases += [
            Case(list[kind], MutableList(items), as_list),
            Case(Sequence[kind], tuple(items), as_list),
            Case(tuple[kind, ...], Row(*items), (tuple, [item.expected])),
            Case(dict[str, kind], MutableDict(entries), as_dict),
            Case(dict[str, kind], collections.defaultdict(list, entries), as_dict),
            Case(dict[str, kind], collections.OrderedDict(entries), as_dict),
            Case(Mapping[str, kind], types.MappingProxyType(entries), as_dict),
        ]
    return cases[draw(st.integers(0, len(cases) - 1))]


def nested(contents, *, is_exact):
    for _ in range(2):
        contents = contents | classes_of(contents) | collections_of(contents, is_exact=is_exact)
    return classes_of(contents)


def columns_of(case, name):
    if not case.fields:
        column_type = _COLUMN_TYPES.get(case.annotation)
        return {name: column_type or ValueObjectType(ValueCodecs().codec(case.annotation))}
    columns = {}
    for field, part in case.fields.items():
        columns |= columns_of(part, f"{name}_{field}")
    return columns


def send(channel, case):
    if channel == "composite":
        return channels.through_aggregate(case.annotation, case.value, columns_of(case, "content"))
    return getattr(channels, f"through_{channel}")(case.annotation, case.value)


pytestmark = [
    pytest.mark.parametrize("channel", ["event", "job", "column", "composite"]),
    pytest.mark.parametrize(
        "examples", [15, pytest.param(625, marks=[pytest.mark.slow, pytest.mark.timeout(900)])]
    ),
]


def test_an_ordinary_value_reads_back_equal_as_its_declared_type(channel, examples, caplog):
    @seed(channel)
    @settings(max_examples=examples, database=None, phases=[Phase.generate])
    @given(nested(ORDINARY, is_exact=False))
    def check(case):
        assert shape(send(channel, case)) == case.expected

    check()

    assert "constructor-changes-value" not in warning_codes(caplog)


def test_a_value_that_its_constructor_would_change_is_rejected(channel, examples):
    changing = classes_of(EXACT, CHANGING)
    errors = (EventSerializationError, ValueError, ColumnValueError)

    @seed(channel)
    @settings(max_examples=examples, database=None, phases=[Phase.generate])
    @given(changing | nested(changing, is_exact=True))
    def check(case):
        with pytest.raises(errors, match=r"when it is read: make"):
            send(channel, case)

        assert shape(case.value) == case.expected

    check()
