"""A class need not be listed in ``events`` if a handler names it, or if its base class is."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import EventSerializationError, EventTypeError
from pragmatic_ddd_app import Application, DomainEvent, Job, Router
from pragmatic_ddd_app.catalogue.model import catalogue_of
from tests.support.durable.workflow import Begun, TimedOut, Trip


class Paid(DomainEvent, name="named.paid"):
    pass


class PaidLate(Paid, name="named.paid-late"):
    pass


class Packed(DomainEvent, name="named.packed"):
    pass


class Shipped(DomainEvent, name="named.shipped"):
    pass


def subscribers_by_event(router, events=()):
    engine = sa.create_engine("sqlite://")
    app = Application.service(
        "shop", engine, metadata=sa.MetaData(), events=events, routers=[router]
    )
    return {
        event.name: [receiver.name for receiver in event.receivers]
        for event in catalogue_of(app).events
    }


def test_annotations_unions_batches_and_event_type_name_their_classes():
    router = Router()
    router.subscriber("ledger", event_type=Paid)(lambda _: None)

    @router.subscriber("audit")
    def audit(event: DomainEvent) -> None:
        pass

    @router.subscriber("tracking", batch_size=10)
    def track(events: "list[Packed | Shipped]") -> None:
        pass

    assert subscribers_by_event(router) == {
        "named.packed": ["audit", "tracking"],
        "named.paid": ["audit", "ledger"],
        "named.shipped": ["audit", "tracking"],
    }


def test_a_saga_names_its_events():
    router = Router()
    router.saga(Trip)

    assert {Begun.event_type, TimedOut.event_type} <= set(subscribers_by_event(router))


def test_a_base_class_of_a_listed_event_is_not_added():
    router = Router()
    router.subscriber("ledger", event_type=Paid)(lambda _: None)

    assert subscribers_by_event(router, [PaidLate]) == {"named.paid-late": ["ledger"]}


class ParcelEvent(DomainEvent):
    pass


class Weighed(ParcelEvent, name="named.weighed"):
    pass


class Failure(ParcelEvent):
    pass


class Lost(Failure, name="named.lost"):
    pass


class LostAbroad(Lost, name="named.lost-abroad"):
    pass


@pytest.mark.parametrize(
    ("events", "known"),
    [
        ([ParcelEvent], {Weighed, Lost, LostAbroad}),
        ([Lost, Failure, ParcelEvent], {Weighed, Lost, LostAbroad}),
        ([Failure], {Lost, LostAbroad}),
        ([Lost], {Lost}),
    ],
)
def test_only_a_listed_base_class_without_a_name_brings_its_subclasses(events, known):
    router = Router()
    router.subscriber("audit", event_type=ParcelEvent)(lambda _: None)

    assert subscribers_by_event(router, events) == {event.event_type: ["audit"] for event in known}


def test_a_listed_class_takes_precedence_over_a_subclass_with_its_name():
    class Base(DomainEvent):
        pass

    class Former(Base, name="named.renamed"):
        pass

    class Current(Base, name="named.renamed"):
        pass

    with pytest.raises(EventTypeError, match="already used by"):
        subscribers_by_event(Router(), [Base])
    assert subscribers_by_event(Router(), [Base, Current]) == {"named.renamed": []}


@pytest.mark.parametrize("base", [DomainEvent, Job])
def test_the_base_classes_of_the_library_bring_nothing(base):
    with pytest.raises(EventTypeError, match="a base class of your own"):
        subscribers_by_event(Router(), [base])


@pytest.mark.parametrize(
    ("event", "advice"),
    [(Weighed, "or add its base class ParcelEvent"), (Packed, "a base class without a name")],
)
def test_the_error_for_an_unlisted_event_recommends_a_base_class(event, advice):
    app = Application.service("shop", sa.create_engine("sqlite://"), metadata=sa.MetaData())

    with pytest.raises(EventSerializationError, match=advice):
        app.outbox.encoding.encode(event(aggregate_id="1"), aggregate_type="parcel")
