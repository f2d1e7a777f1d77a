"""The order routes. They check formats, and leave the business rules to the aggregate."""

from typing import Annotated

from fastapi import APIRouter, HTTPException
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from pydantic import BaseModel, Field, StringConstraints

from shop.commands import pay_order, place_order
from shop.composition_root import app
from shop.domain import Order

orders = APIRouter()

OrderId = Annotated[str, StringConstraints(pattern=r"^[a-z0-9-]+$", max_length=40)]
Product = Annotated[str, StringConstraints(pattern=r"^[\w -]*$", max_length=40)]


class NewOrder(BaseModel):
    id: OrderId = Field(examples=["order-1"])
    product: Product = Field(examples=["teapot"])


class OrderView(BaseModel):
    id: str
    product: str
    status: str
    version: int


@orders.post("/orders", status_code=201, response_model=OrderView)
def post_order(body: NewOrder) -> Order:
    try:
        return app.execute(place_order, body.id, body.product)
    except RefusedByDatabaseError as error:
        # The primary key rejects a repeated request, even a concurrent one.
        if find_order(body.id) is None:
            raise
        raise HTTPException(409, f"order {body.id} already exists") from error


@orders.post("/orders/{order_id}/payment", response_model=OrderView)
def post_payment(order_id: OrderId) -> Order:
    return app.execute(pay_order, order_id)


@orders.get("/orders/{order_id}", response_model=OrderView)
def get_order(order_id: OrderId) -> Order:
    order = find_order(order_id)
    if order is None:
        raise HTTPException(404)
    return order


def find_order(order_id: str) -> Order | None:
    with app.session() as session:
        return session.get(Order, order_id)
