"""The shipment aggregate."""

import enum

from pragmatic_ddd import AggregateRoot


class ShipmentStatus(enum.Enum):
    PREPARED = "prepared"
    STOPPED = "stopped"


class Shipment(AggregateRoot, name="shipping.shipment"):
    """The shipment for a paid order. It has the same id as the order."""

    status: ShipmentStatus = ShipmentStatus.PREPARED
    labels: int = 0

    def prepare(self) -> None:
        """Print a label, which must not happen twice."""
        self.labels += 1

    def stop(self) -> None:
        self.status = ShipmentStatus.STOPPED
