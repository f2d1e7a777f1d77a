"""Datetimes in the hour that a DST transition repeats or skips.

In Python, such a time never equals a time in another zone, even for the same instant.
"""

import datetime as dt
import zoneinfo

import pytest

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer

BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")


class LibraryDateTime(dt.datetime):
    """A subclass like those of time-freezing and time zone libraries."""


class Rang(DomainEvent, name="test.rang"):
    at: dt.datetime


def moments(kind: type[dt.datetime]) -> list[dt.datetime]:
    return [
        kind(2024, 10, 27, 2, 30, tzinfo=BERLIN),
        kind(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN),
        kind(2024, 3, 31, 2, 30, tzinfo=BERLIN),
        kind(1, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=14))),
    ]


@pytest.mark.parametrize("at", [*moments(dt.datetime), *moments(LibraryDateTime)])
def test_a_datetime_keeps_its_local_time_and_offset(at: dt.datetime) -> None:
    serializer = OrjsonEventSerializer(EventTypeRegistry(Rang))

    payload = serializer.serialize(Rang(aggregate_id="bell", at=at))
    event = serializer.deserialize(payload, event_type="test.rang", event_version=1)

    assert isinstance(event, Rang)
    assert type(event.at) is dt.datetime
    assert event.at.utcoffset() == at.utcoffset()
    assert event.at.replace(tzinfo=None) == at.replace(tzinfo=None)
