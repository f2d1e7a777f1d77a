"""The changes that a client can request. ``app.execute`` runs each in one transaction."""

from pragmatic_ddd_app import IUnitOfWork, enqueue

from shop.domain import Order
from shop.jobs import SendReceipt


def place_order(order_id: str, product: str, work: IUnitOfWork) -> Order:
    order = Order.place(order_id, product)
    work.add(order)
    return order


def pay_order(order_id: str, work: IUnitOfWork) -> Order:
    order = work.get(Order, order_id)
    order.pay()
    enqueue(work, SendReceipt(order_id=order.id))
    return order
