"""An event is stored once, with the aggregate that collected it."""

import copy

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import ForeignEventError, OutboxStoreError
from tests.support.sqlalchemy.databases import any_shop
from tests.support.sqlalchemy.models import Happened, Parcel

__all__ = ["any_shop"]


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class Label(Base):
    __tablename__ = "labels"
    text: orm.Mapped[str]
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, default=None)


class Labelled(DomainEvent, name="test.labelled"):
    label: Label


@pytest.mark.parametrize("is_expired", [False, True])
def test_a_mapped_dataclass_in_an_event_gets_its_values_from_the_database(is_expired):
    parcel, label = Parcel(id="s1"), Label("fragile")
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add(label)
        if is_expired:
            session.commit()
        parcel.collect_event(Labelled(aggregate_id="s1", label=label))
        session.flush()

        assert parcel.triggered_events.drain()[0].label == Label("fragile", 1)
    engine.dispose()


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
