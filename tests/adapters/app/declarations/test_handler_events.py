"""A class that a router's handler names need not be listed in ``events``."""

import sqlalchemy as sa

from pragmatic_ddd_app import Application, DomainEvent, Router
from pragmatic_ddd_app.catalogue.model import catalogue_of
from tests.adapters.sqlalchemy.durable.workflow import Begun, TimedOut, Trip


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
    app = Application(engine, metadata=sa.MetaData(), events=events, routers=[router], durable=True)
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
    assert {Begun.event_type, TimedOut.event_type} <= set(
        subscribers_by_event(Router(sagas=[Trip]))
    )


def test_a_base_class_of_a_listed_event_is_not_added():
    router = Router()
    router.subscriber("ledger", event_type=Paid)(lambda _: None)

    assert subscribers_by_event(router, [PaidLate]) == {"named.paid-late": ["ledger"]}
