"""The changes that a client can request. ``app.execute`` runs each in one transaction."""

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import enqueue
from sqlalchemy import orm

from shop.domain import Order
from shop.idempotency import IdempotencyKey, digest
from shop.jobs import SendReceipt
from shop.schemas import NewOrder


def place_order(body: NewOrder, key: str | None, work: IUnitOfWork, session: orm.Session) -> Order:
    order = Order.create()
    for line in body.lines:
        order.add_line(line.product, line.price)
    work.add(order)
    if key is not None:
        session.add(IdempotencyKey(id=key, body_digest=digest(body), order_id=order.id))
    return order


def pay_order(order_id: str, work: IUnitOfWork) -> Order:
    order = work.get(Order, order_id)
    order.pay()
    enqueue(work, SendReceipt(order_id=order.id))
    return order
