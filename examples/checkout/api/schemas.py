"""Request and response bodies. They check formats; the domain checks the business rules."""

from decimal import Decimal
from typing import Annotated, Self

from pydantic import BaseModel, Field, StringConstraints

from examples.checkout.orders.application.order_list import OrderSummary
from examples.checkout.orders.domain import Money, OrderedItem, OrderStatus

Id = Annotated[str, StringConstraints(pattern=r"^[\w.-]+$", max_length=40)]
Text = Annotated[str, StringConstraints(min_length=1, max_length=200)]


class Item(BaseModel):
    sku: Id
    quantity: int = Field(ge=1)
    unit_price: Decimal = Field(ge=0, max_digits=12, decimal_places=2)
    currency: str = Field(pattern="^[A-Z]{3}$")

    def to_domain(self) -> OrderedItem:
        return OrderedItem(self.sku, self.quantity, Money(self.unit_price, self.currency))


class NewOrder(BaseModel):
    id: Id  # the client chooses it, so that it can repeat the request
    customer_id: Id
    items: list[Item]


class Destination(BaseModel):
    address: Text


class Cancellation(BaseModel):
    reason: Text


class OrderView(BaseModel):
    id: str
    customer_id: str
    status: OrderStatus
    total: str

    @classmethod
    def of(cls, order: OrderSummary) -> Self:
        return cls(
            id=order.order_id,
            customer_id=order.customer_id,
            status=order.status,
            total=str(order.total),
        )


class OrderPage(BaseModel):
    orders: list[OrderView]
    total: int | None
