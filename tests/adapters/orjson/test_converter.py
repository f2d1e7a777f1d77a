"""Value codecs use the same format as event fields."""

import json
from decimal import Decimal

import attrs
import pytest
from hypothesis import given, settings

from pragmatic_ddd import Entity
from pragmatic_ddd_orjson import TextFormat, ValueCodecs
from tests.adapters.orjson.everything import EVENTS, Everything, exact


@attrs.frozen
class Money:
    amount: Decimal
    currency: str


@attrs.frozen
class Sku:
    code: str


CODECS = ValueCodecs()
MONEY = CODECS.codec(Money)
PRICES = CODECS.codec(tuple[Money, ...])


def test_a_value_is_written_by_its_fields_and_read_back() -> None:
    money = Money(Decimal("1.10"), "EUR")

    assert MONEY.to_json(money) == {"amount": "1.10", "currency": "EUR"}
    assert MONEY.from_json({"amount": "1.10", "currency": "EUR"}) == money
    assert PRICES.from_json(PRICES.to_json((money, money))) == (money, money)
    assert PRICES.kind == tuple[Money, ...]


@given(EVENTS)
@settings(max_examples=15, deadline=None, derandomize=True)
def test_every_supported_type_round_trips_through_json_text(event: Everything) -> None:
    codec = CODECS.codec(Everything)

    back = codec.from_json(json.loads(json.dumps(codec.to_json(event))))

    assert exact(back) == exact(event)


def test_a_custom_class_uses_its_text_format() -> None:
    codec = ValueCodecs(text_formats={Sku: TextFormat(lambda sku: sku.code, Sku)}).codec(Sku)

    assert codec.to_json(Sku("a")) == "a"
    assert codec.from_json("a") == Sku("a")


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("1.10 EUR", "expected Money, got str: convert the value"),
        (Money(Decimal("NaN"), "EUR"), "amount: expected a finite Decimal$"),
        (Money(Decimal(1), "\ud800"), "currency: the string contains a lone surrogate"),
    ],
)
def test_a_write_error_names_the_field(value: Money, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        MONEY.to_json(value)
    with pytest.raises(ValueError, match=r"\[1\]"):
        PRICES.to_json((Money(Decimal(1), "EUR"), value))


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        ({"amount": 1.1, "currency": "EUR"}, "amount: expected a Decimal string, got float$"),
        ({"amount": "1.10"}, "currency: is missing"),
        ([], r"^expected Money, got list$"),
    ],
)
def test_a_read_error_names_the_field(raw: object, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        MONEY.from_json(raw)


def test_requesting_a_codec_for_an_unsupported_type_fails() -> None:
    with pytest.raises(TypeError, match=r"^tuple\[type, \.\.\.\]\[\]: .* is not a supported type"):
        CODECS.codec(tuple[type, ...])
    with pytest.raises(TypeError, match="is an entity: use its id"):
        CODECS.codec(Entity)
