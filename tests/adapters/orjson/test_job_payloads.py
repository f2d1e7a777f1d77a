"""The arguments of a job arrive as they were sent, and events keep their stricter rules."""

import datetime as dt
import json

import pydantic
import pytest

from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

NAIVE = dt.datetime.fromisoformat("2030-01-02T03:04:05.000006")


class Address(pydantic.BaseModel, frozen=True):
    city: str | None = None
    post_code: str | None = pydantic.Field(default=None, alias="postCode")


class Changes(pydantic.BaseModel):
    title: str | None = None
    opens_at: dt.datetime | None = None
    addresses: list[Address | str] = []


class Update(Job, name="payloads.update"):
    changes: Changes


class Updated(DomainEvent, name="payloads.updated"):
    changes: Changes


SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Update, Updated))


def written(event):
    return json.loads(SERIALIZER.serialize(event))


def read(payload, event_class=Update):
    encoded = json.dumps(payload).encode()
    return SERIALIZER.deserialize(encoded, event_type=event_class.event_type, event_version=1)


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"title": None},
        {"opens_at": NAIVE},
        {"opens_at": NAIVE.replace(tzinfo=dt.UTC)},
        {"addresses": [{"postCode": "LS1"}, {"city": None}, "unknown"]},
    ],
)
def test_a_job_keeps_unset_fields_and_naive_datetimes(given):
    received = read(written(Update(changes=Changes(**given))))

    assert received.changes.model_dump(exclude_unset=True, by_alias=True) == given


def test_an_unset_field_keeps_a_default_that_was_changed_in_place():
    changes = Changes()
    changes.addresses.append("unknown")

    assert read(written(Update(changes=changes))).changes.addresses == ["unknown"]


def test_a_released_payload_has_every_field_set():
    payload = written(Update(changes=Changes(title="Cups")))

    assert payload["changes"].pop("_unset") == ["addresses", "opens_at"]
    assert read(payload).changes.model_fields_set == {"title", "addresses", "opens_at"}


@pytest.mark.parametrize("unset", ["title", [["title"]], None])
def test_invalid_unset_names_are_rejected(unset):
    with pytest.raises(EventDeserializationError, match=r"changes\._unset.*list of field names"):
        read({"changes": {"_unset": unset}})


def test_events_columns_and_schemas_are_unaffected():
    naive = Changes(opens_at=NAIVE)
    payload = written(Update(changes=naive))

    with pytest.raises(ValueError, match="no time zone"):
        SERIALIZER.registry.codecs.codec(Changes).to_json(naive)
    with pytest.raises(EventSerializationError, match="no time zone"):
        written(Updated(aggregate_id="shop", changes=naive))
    with pytest.raises(EventDeserializationError, match="no time zone"):
        read(payload, Updated)
    assert "_unset" not in written(Updated(aggregate_id="shop", changes=Changes()))["changes"]
    assert SERIALIZER.schema_of(Update)["properties"] == SERIALIZER.schema_of(Updated)["properties"]


def test_the_time_of_a_job_itself_still_needs_a_time_zone():
    with pytest.raises(ValueError, match="occurred_at must be a datetime with a time zone"):
        Update(changes=Changes(), occurred_at=NAIVE)
