"""How ``events lock`` and ``events check`` treat defaults and constraints."""

import dataclasses
import json
import uuid
from decimal import Decimal
from typing import Annotated

import attrs
import pydantic
import pytest
from attrs import validators
from pydantic import Field

from pragmatic_ddd_orjson.contracts.checker import ContractChecker
from pragmatic_ddd_orjson.contracts.lock_file import format_lock, parse_lock
from tests.adapters.cli.test_contracts import (
    BOTH,
    CONSUMERS,
    FILE,
    NEITHER,
    STORED,
    Code,
    Line,
    cli,
    events,
    pytestmark,
)

__all__ = ["cli", "events", "pytestmark"]


def lock_of(*releases):
    lock = {}
    for release in releases:
        lock = parse_lock(format_lock(ContractChecker(release.serializer()).updated(lock)))
    return lock


def broken_directions(lock, release):
    return {found.direction for found in ContractChecker(release.serializer()).check(lock)}


def model(hint=str, config=None, **options):
    return pydantic.create_model("Value", __config__=config, value=(hint, Field(**options)))


def attrs_class(hint=str, **options):
    return attrs.make_class("Value", {"value": attrs.field(type=hint, **options)})


def dataclass(hint=str, **options):
    return dataclasses.make_dataclass("Value", [("value", hint, dataclasses.field(**options))])


def tree(**options):
    class Node(pydantic.BaseModel):
        children: list["Node"]
        value: str = Field(**options)

    return Node


Short = Annotated[str, Field(max_length=5)]
SHORT = validators.max_len(5)
ANYTHING = validators.instance_of(object)
STRICTER = {
    "new limit": (model(), model(max_length=5)),
    "lower maximum": (model(max_length=9), model(max_length=5)),
    "higher minimum": (model(Decimal, ge=Decimal(9)), model(Decimal, ge=Decimal(10))),
    "exclusive bound": (model(int, ge=0), model(pydantic.PositiveInt)),
    "multiple": (model(int, multiple_of=5), model(int, multiple_of=10)),
    "optional": (model(str | None), model(Short | None)),
    "items": (model(list[str], max_length=5), model(list[Short], max_length=5)),
    "config": (model(), model(config={"str_max_length": 5})),
    "union in a list": (list[model() | Line], list[model(pattern="a") | Line]),
    "recursive": (tree(), tree(min_length=1)),
    "pydantic dataclass": (dataclass(Short), pydantic.dataclasses.dataclass(dataclass(Short))),
    "attrs bound": (attrs_class(int), attrs_class(int, validator=validators.gt(0))),
    "attrs pattern": (attrs_class(), attrs_class(validator=validators.matches_re("a"))),
    "attrs wrappers": (
        attrs_class(),
        attrs_class(validator=validators.optional([validators.max_len(5)])),
    ),
    "attrs items": (
        attrs_class(list[str], validator=SHORT),
        attrs_class(list[str], validator=validators.deep_iterable(SHORT, SHORT)),
    ),
    "attrs keys": (
        attrs_class(dict[str, str], validator=validators.deep_mapping(ANYTHING, SHORT)),
        attrs_class(dict[str, str], validator=validators.deep_mapping(SHORT, SHORT)),
    ),
    "attrs values": (
        attrs_class(dict[str, str], validator=SHORT),
        attrs_class(dict[str, str], validator=validators.deep_mapping(ANYTHING, SHORT, SHORT)),
    ),
    "attrs choices": (
        attrs_class(validator=validators.in_({"a", "b"})),
        attrs_class(validator=validators.in_(["a"])),
    ),
}


@pytest.mark.parametrize(("loose", "strict"), STRICTER.values(), ids=STRICTER)
def test_tightening_breaks_stored_events_and_loosening_breaks_consumers(loose, strict):
    assert broken_directions(lock_of(Code(a=loose)), Code(a=strict)) == STORED
    assert broken_directions(lock_of(Code(a=strict)), Code(a=loose)) == CONSUMERS
    assert broken_directions(lock_of(Code(a=strict)), Code(a=strict)) == NEITHER


def test_a_constrained_field_can_be_added_and_removed():
    constrained = Code(a=(model(max_length=5) | None, None))

    assert broken_directions(lock_of(Code()), constrained) == NEITHER
    assert broken_directions(lock_of(constrained), Code()) == NEITHER


def test_an_example_shows_that_an_upcaster_meets_a_new_constraint():
    def truncate(raw):
        return raw | {"a": {"value": raw["a"]["value"][:5]}}

    lock = lock_of(Code(a=model()))
    release = Code(version=2, up=truncate, a=model(max_length=5))
    assert broken_directions(lock, release) == BOTH

    lock["shop.paid"].revisions[0].examples.append({"aggregate_id": "1", "a": {"value": "123456"}})
    assert broken_directions(lock, release) == CONSUMERS


EUR = Code(currency=(str, "EUR"))
USD = Code(currency=(str, "USD"))
Empty = attrs.make_class("Value", {}, frozen=True)
Grown = attrs.make_class("Value", {"value": attrs.field(type=int, default=0)}, frozen=True)
RANDOM = Code(a=(uuid.UUID, attrs.Factory(uuid.uuid4)))
RENAMED = {"name": "shop.settled", "aliases": ("shop.paid",)}
DEFAULTS = {
    "older events lack the field": ([Code(), EUR], USD, STORED),
    "every event has the field": ([EUR], USD, NEITHER),
    "random factory": ([Code(), RANDOM], RANDOM, NEITHER),
    "constant factory": (
        [Code(), Code(a=(tuple[int, ...], attrs.Factory(tuple)))],
        Code(a=(tuple[int, ...], ())),
        NEITHER,
    ),
    "its class grows": ([Code(), Code(a=(Empty, Empty()))], Code(a=(Grown, Grown())), NEITHER),
    "older name": (
        [Code(), Code(**RENAMED, currency=(str, "EUR"))],
        Code(**RENAMED, currency=(str, "USD")),
        STORED,
    ),
    "upcaster ignores it": ([Code(), EUR], Code(version=2, up=dict, currency=(str, "USD")), BOTH),
    "upcaster keeps it": (
        [Code(), EUR],
        Code(version=2, up=lambda raw: {"currency": "EUR"} | raw, currency=(str, "USD")),
        CONSUMERS,
    ),
}


@pytest.mark.parametrize(("history", "release", "expected"), DEFAULTS.values(), ids=DEFAULTS)
def test_a_default_is_a_break_if_it_changes_a_stored_event(history, release, expected):
    assert broken_directions(lock_of(*history), release) == expected


@pytest.mark.parametrize("declare", [model, attrs_class, dataclass])
def test_a_nested_default_is_protected(declare):
    lock = lock_of(Code(a=list[Empty]), Code(a=list[declare(default="EUR")]))

    (found,) = ContractChecker(Code(a=list[declare(default="USD")]).serializer()).check(lock)

    assert 'a[].value: events without it were read as "EUR", and now as "USD"' in found.problem


def test_a_file_without_rules_passes_and_the_next_lock_adds_them(events):
    content = json.loads(format_lock(lock_of(Code(), EUR)))
    del content["rules"]
    FILE.write_text(json.dumps(content))

    result = events(EUR, "check --strict")
    assert result.code == 0
    assert "not checked until" in result.err
    assert events(EUR, "lock").out == f"updated {FILE}: shop.paid\n"
    assert events(USD, "lock").code == 1
    assert events(USD, "lock --forget shop.paid").code == 0
    assert events(USD, "check --strict").code == 0
    assert json.loads(FILE.read_text())["events"] == content["events"]


def test_a_consumer_is_warned_of_a_constraint_that_the_producer_lacks(events):
    Code(a=model()).lock()

    result = events(Code(a=model(max_length=5)), f"check --producer {FILE}")

    assert result.code == 0
    assert "shop.paid: field a.value: expected max_length=5" in result.err
