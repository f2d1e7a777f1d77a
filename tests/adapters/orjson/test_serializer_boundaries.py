"""The serializer's shortcuts and its rules for jobs apply only where they are valid."""

import datetime as dt
import zlib

import pytest

from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

NAIVE = dt.datetime.fromisoformat("2030-01-02T03:04:05")


class Noted(DomainEvent, name="boundaries.noted"):
    text: str


class Remind(Job, name="boundaries.remind"):
    at: dt.datetime


def test_the_size_estimate_allows_for_a_subclass_that_compresses_the_payload():
    class CompressingSerializer(OrjsonEventSerializer):
        def serialize(self, event):
            return zlib.compress(super().serialize(event))

    serializer = CompressingSerializer(EventTypeRegistry())
    event = Noted(aggregate_id="1", text="x" * 9000)

    assert not serializer.exceeds_size(event, len(serializer.serialize(event)))


def test_a_column_still_needs_a_time_zone_after_a_job_was_read():
    serializer = OrjsonEventSerializer(EventTypeRegistry(Remind))
    payload = serializer.serialize(Remind(at=NAIVE))

    serializer.deserialize(payload, event_type=Remind.event_type, event_version=1)

    with pytest.raises(ValueError, match="no time zone"):
        serializer.registry.codecs.codec(dt.datetime).to_json(NAIVE)
