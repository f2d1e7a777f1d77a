"""An event's own field cannot have a constraint of pydantic, which nothing would enforce."""

import dataclasses
from decimal import Decimal
from typing import Annotated, NewType

import pydantic
import pytest

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.errors import EventTypeError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


def event_class(annotation, base=DomainEvent, **defaults):
    namespace = {"__annotations__": {"value": annotation}, "__module__": __name__, **defaults}
    return type("Noted", (base,), namespace, name="test.noted")


@pytest.mark.parametrize("base", [DomainEvent, Job])
@pytest.mark.parametrize(
    "annotation",
    [
        pydantic.PositiveInt,
        "pydantic.PositiveInt",
        dict[str, list[pydantic.PositiveInt | None]],
        NewType("Count", pydantic.PositiveInt),
        pydantic.conint(ge=1),
        pydantic.condecimal(decimal_places=2),
        pydantic.UUID4,
        pydantic.EmailStr,
        Annotated[str, pydantic.StringConstraints(max_length=3)],
        Annotated[str, pydantic.Field(pattern="^a")],
        Annotated[str, pydantic.AfterValidator(str.lower)],
    ],
)
def test_a_constraint_on_a_field_of_the_event_is_rejected(annotation, base):
    with pytest.raises(EventTypeError, match=r"field value: has a constraint .* plain type"):
        EventTypeRegistry(event_class(annotation, base))


def test_a_constraint_in_the_default_is_rejected():
    with pytest.raises(EventTypeError, match="field value: has a constraint"):
        EventTypeRegistry(event_class(int, value=pydantic.Field(gt=0)))


class Line(pydantic.BaseModel):
    count: pydantic.PositiveInt


@dataclasses.dataclass(frozen=True)
class RequestLine:
    count: pydantic.PositiveInt


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Line, Line(count=1)),
        (RequestLine, RequestLine(count=1)),
        (pydantic.StrictInt, 1),
        (pydantic.FiniteFloat, 1.5),
        (pydantic.HttpUrl, pydantic.HttpUrl("https://shop.example/")),
        (Annotated[Decimal, pydantic.Field(description="in euros")], Decimal(1)),
    ],
)
def test_a_nested_constraint_and_other_metadata_are_accepted(annotation, value):
    kind = event_class(annotation)
    serializer = OrjsonEventSerializer(EventTypeRegistry(kind))
    event = kind(aggregate_id="1", value=value)

    payload = serializer.serialize(event)

    assert serializer.deserialize(payload, event_type="test.noted", event_version=1) == event
