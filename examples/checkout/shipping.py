"""The shipping service. Its carrier delivers everywhere except to PO boxes."""

from typing import Literal

import sqlalchemy as sa
from sqlalchemy.orm import Mapped, mapped_column

from examples.checkout.contracts import ShipmentDispatched, ShipmentRejected, ShipmentRequested
from examples.checkout.database import Base
from pragmatic_ddd_app import AggregateRoot, AsyncUnitOfWork, Router, Versioned


class Shipment(Base, Versioned, AggregateRoot, name="shop.shipment"):
    __tablename__ = "shop_shipment"
    id: Mapped[str] = mapped_column(sa.String(40), primary_key=True)
    address: Mapped[str] = mapped_column(sa.String(200))
    tracking_code: Mapped[str | None] = mapped_column(sa.String(50))

    def dispatch(self) -> None:
        if self.address.startswith("PO Box"):
            # A business outcome is an event. An exception would be retried.
            self.collect_event(ShipmentRejected(aggregate_id=self.id, reason="undeliverable"))
        else:
            code = f"TRK-{self.id}"
            self.tracking_code = code
            self.collect_event(ShipmentDispatched(aggregate_id=self.id, tracking_code=code))


async def ship(event: ShipmentRequested, work: AsyncUnitOfWork) -> None:
    shipment = Shipment(id=event.aggregate_id, address=event.address)
    shipment.dispatch()
    work.add(shipment)


def create_router(topic: str, start: Literal["earliest"] | None) -> Router:
    """Subscribe to the orders service's requests, which arrive on this topic."""
    router = Router()
    router.subscriber("shipping", topic=topic, start=start)(ship)
    return router
