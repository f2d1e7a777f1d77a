"""An event is stored once, with the aggregate that collected it."""

import copy

import pytest

from pragmatic_ddd.errors import ForeignEventError, OutboxStoreError
from tests.adapters.sqlalchemy.databases import any_shop
from tests.adapters.sqlalchemy.models import Happened, Parcel

__all__ = ["any_shop"]


def test_a_copy_with_a_new_id_cannot_store_the_events_of_its_original(any_shop):
    original = Parcel(id="s1")
    original.collect_event(Happened(aggregate_id="s1"))
    other = copy.deepcopy(original)
    other.id = "s2"

    with pytest.raises(ForeignEventError), any_shop.sessions.begin() as session:
        session.add(other)
    other.clear_work_unit_state()
    with any_shop.sessions.begin() as session:
        session.add_all([other, original])

    assert any_shop.rows() == ["happened"]


def test_an_event_collected_twice_fails_the_commit(any_shop):
    parcel, event = Parcel(id="s1"), Happened(aggregate_id="s1")
    parcel.collect_event(event)
    parcel.collect_event(event)

    with pytest.raises(OutboxStoreError), any_shop.sessions.begin() as session:
        session.add(parcel)

    assert any_shop.places() == []
