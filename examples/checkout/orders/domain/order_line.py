"""An order line: an entity that is stored and accessed only through its order."""

from typing import Self

import attrs

from examples.checkout.orders.domain.money import Money
from examples.checkout.orders.domain.order_events import OrderedItem
from pragmatic_ddd import Entity
from pragmatic_ddd.domain import uuid7_text


class OrderLine(Entity):
    id: str = attrs.field(factory=uuid7_text)
    sku: str
    quantity: int = attrs.field(validator=attrs.validators.ge(1))
    unit_price: Money

    @classmethod
    def of(cls, item: OrderedItem) -> Self:
        return cls(sku=item.sku, quantity=item.quantity, unit_price=item.unit_price)

    @property
    def total(self) -> Money:
        return self.unit_price * self.quantity
