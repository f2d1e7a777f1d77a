"""A class that keeps its own data in a field of the library is rejected."""

from typing import ClassVar

import attrs
import pytest

from pragmatic_ddd.domain import DomainEvent, Job


@pytest.mark.parametrize("base", [DomainEvent, Job])
@pytest.mark.parametrize("field", ["event_id", "occurred_at", "event_type", "event_index"])
def test_a_redeclared_field_is_rejected_with_the_fix(base, field):
    with pytest.raises(TypeError, match=f"Concert redeclares {field}, .* rename your field"):
        type("Concert", (base,), {"__annotations__": {field: str}})


def test_a_field_of_a_mixin_is_rejected():
    @attrs.frozen(slots=False, kw_only=True)
    class OfConcert:
        event_id: str

    with pytest.raises(TypeError, match="Remind redeclares event_id"):
        type("Remind", (OfConcert, Job), {}, name="concerts.remind")


def test_a_required_key_and_mere_annotations_are_correct():
    class HasId:
        event_id: str

    class Remind(HasId, Job, name="concerts.remind"):
        aggregate_id: str
        event_type: ClassVar[str]

    assert Remind(aggregate_id="1").event_type == "concerts.remind"
