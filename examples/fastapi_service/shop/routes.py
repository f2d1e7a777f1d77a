"""The order routes."""

from typing import Annotated

import sqlalchemy as sa
from fastapi import APIRouter, Header, HTTPException, Query
from pragmatic_ddd_app import Keyset, OrderedQuery, RefusedByDatabaseError, ScrollPositionSigner

from shop.commands import pay_order, place_order
from shop.composition_root import app, settings
from shop.domain import Order
from shop.idempotency import IdempotencyKey, digest
from shop.schemas import NewOrder, OrderId, OrderPage, OrderView

orders = APIRouter()

KeyHeader = Annotated[str | None, Header(alias="Idempotency-Key", pattern=r"^[!-~]{1,100}$")]
PageSize = Annotated[int, Query(ge=1, le=100)]


@orders.post("/orders", status_code=201, response_model=OrderView)
def post_order(body: NewOrder, key: KeyHeader = None) -> Order:
    try:
        return app.execute(place_order, body, key)
    except RefusedByDatabaseError as error:
        # The primary key rejects a repeated Idempotency-Key, even a concurrent one.
        with app.session() as session:
            used_key = session.get(IdempotencyKey, key) if key else None
        if used_key is None:
            raise
        if used_key.body_digest != digest(body):
            raise HTTPException(422, "this Idempotency-Key was used with another body") from error
        return get_order(used_key.order_id)


@orders.post("/orders/{order_id}/payment", response_model=OrderView)
def post_payment(order_id: OrderId) -> Order:
    return app.execute(pay_order, order_id)


@orders.get("/orders/{order_id}", response_model=OrderView)
def get_order(order_id: OrderId) -> Order:
    with app.session() as session:
        order = session.get(Order, order_id)
    if order is None:
        raise HTTPException(404)
    return order


newest_first = OrderedQuery(
    sa.select(Order),
    Keyset([Order.id.desc()]),  # a UUIDv7 starts with its creation time
    lambda row: OrderView.model_validate(row.Order, from_attributes=True),
)
cursors = ScrollPositionSigner(settings.cursor_secret.encode())


@orders.get("/orders")
def list_orders(cursor: str | None = None, limit: PageSize = 20) -> OrderPage:
    after = cursors.position(cursor) if cursor else None
    with app.session() as session:
        page = newest_first.scroll(session, after=after, limit=limit)
    # The last page also has a position, so only has_next shows the end.
    next_cursor = cursors.text(page.position) if page.has_next and page.position else None
    return OrderPage(orders=list(page.rows), next_cursor=next_cursor)
