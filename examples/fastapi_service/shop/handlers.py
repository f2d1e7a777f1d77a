"""The handlers of events and jobs. They run after the commit, and are retried if they raise."""

from datetime import timedelta

import sqlalchemy as sa
from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Router
from sqlalchemy import orm

from shop.domain import Order, OrderPaid
from shop.jobs import ReportUnpaidOrders, SendReceipt
from shop.mailer import Mailer

router = Router()
router.cron("unpaid-orders", "0 7 * * *", ReportUnpaidOrders)  # at 07:00 UTC


@router.subscriber("warehouse", timeout=timedelta(seconds=30))
def pack(event: OrderPaid, work: IUnitOfWork) -> None:
    work.get(Order, event.aggregate_id).pack()


@router.subscriber("receipts", timeout=timedelta(seconds=30))
def send_receipt(job: SendReceipt, mailer: Mailer) -> None:
    mailer.send(f"receipt for {job.order_id}", idempotency_key=job.event_id)


@router.subscriber("reports", timeout=timedelta(minutes=5))
def report_unpaid_orders(job: ReportUnpaidOrders, session: orm.Session, mailer: Mailer) -> None:
    count = session.scalar(sa.select(sa.func.count(Order.id)).where(Order.status == "unpaid"))
    mailer.send(f"unpaid orders: {count}", idempotency_key=job.event_id)
