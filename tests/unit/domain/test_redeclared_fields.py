"""A class that keeps its own data in a field of the library is reported."""

from typing import ClassVar

import attrs
import pytest

from pragmatic_ddd.domain import DomainEvent, Job


@pytest.mark.parametrize("base", [DomainEvent, Job])
@pytest.mark.parametrize("field", ["event_id", "occurred_at", "event_type", "event_index"])
def test_a_redeclared_field_is_reported_once_with_the_fix(base, field, caplog):
    concert = type("Concert", (base,), {"__annotations__": {field: str}})
    type("Remind", (concert,), {}, name="concerts.remind")

    (message,) = caplog.messages
    assert f"Concert redeclares {field}" in message
    assert "rename your field" in message


def test_a_field_of_a_mixin_is_reported(caplog):
    @attrs.frozen(slots=False, kw_only=True)
    class OfConcert:
        event_id: str

    class Remind(OfConcert, Job, name="concerts.remind"):
        pass

    assert "Remind redeclares event_id" in caplog.text


def test_a_required_key_and_mere_annotations_are_correct(caplog):
    class HasId:
        event_id: str

    class Remind(HasId, Job, name="concerts.remind"):
        aggregate_id: str
        event_type: ClassVar[str]

    assert caplog.messages == []
