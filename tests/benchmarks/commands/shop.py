"""The service whose commands are timed. ``SHOP_DATABASE`` is the URL of its database."""

import datetime as dt
import os

import sqlalchemy as sa
from sqlalchemy import orm

from examples.shop import Base, OrderCancelled, OrderPaid
from pragmatic_ddd import DomainEvent, Job, Saga, handles, starts_with
from pragmatic_ddd_app import Application, Retry, Router, Versioned

DECLINED = "declined"


class SendReceipt(Job, name="shop.send-receipt"):
    order_id: str


class PackingOverdue(DomainEvent, name="shop.fulfillment.packing-overdue"): ...


class Fulfillment(Base, Versioned, Saga, name="shop.fulfillment"):
    __tablename__ = "fulfillments"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def paid(self, event: OrderPaid) -> None:
        overdue = PackingOverdue(aggregate_id=event.aggregate_id)
        self.schedule_event(overdue, name="packing", after=dt.timedelta(days=30))

    @handles(lambda event: event.aggregate_id)
    def ended(self, event: OrderCancelled | PackingOverdue) -> None:
        del event
        self.complete()


router = Router()
router.saga(Fulfillment)


@router.subscriber("billing", retry=Retry(attempts=1))
def charge(event: OrderPaid) -> None:
    if event.product == DECLINED:
        raise LookupError("the card was declined")


@router.subscriber("receipts", retry=Retry(attempts=1))
def send_receipt(job: SendReceipt) -> None:
    if job.order_id == DECLINED:
        raise LookupError("the customer has no address")


engine = sa.create_engine(os.environ["SHOP_DATABASE"])
app = Application.service("shop", engine, metadata=Base.metadata, routers=[router])
