"""A service with subscribers, a job, a saga and a read model, whose tables the tests fill."""

import contextlib
import datetime as dt
import os

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork, Job, Saga, handles, starts_with
from pragmatic_ddd_app import Application, Retry, Router, Versioned, enqueue

URL_VARIABLE = "SIZE_TEST_DATABASE"
WEEK = dt.timedelta(days=7)


class Base(orm.DeclarativeBase):
    pass


class OrderPaid(DomainEvent, name="size.order.paid"):
    product: str


class OrderShipped(DomainEvent, name="size.order.shipped"):
    pass


class ShippingOverdue(DomainEvent, name="size.shipping.overdue"):
    pass


class SendReceipt(Job, name="size.send-receipt"):
    pass


class Order(Base, Versioned, AggregateRoot, name="size.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)


class Shipping(Base, Versioned, Saga, name="size.shipping"):
    __tablename__ = "shippings"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def paid(self, event: OrderPaid) -> None:
        self.schedule_event(ShippingOverdue(aggregate_id=self.id), name="shipping", after=WEEK)

    @handles(lambda event: event.aggregate_id)
    def overdue(self, event: ShippingOverdue) -> None:
        self.complete()


class Sale(Base):
    __tablename__ = "sales"
    event_id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)


def pay(order_id: str, product: str, session: orm.Session) -> None:
    order = session.get(Order, order_id) or Order(id=order_id)
    session.add(order)
    order.collect_event(OrderPaid(aggregate_id=order_id, product=product))


def enqueue_receipt(delay: dt.timedelta | None, work: IUnitOfWork) -> str:
    return enqueue(work, SendReceipt(), after=delay)


subscribers = Router()
subscribers.saga(Shipping)
read_models = Router()


@subscribers.subscriber("billing", retry=Retry(attempts=1))
def bill(event: OrderPaid) -> None:
    if event.product == "broken":
        raise LookupError("no price")


@subscribers.subscriber("reviews", delay=WEEK)
def ask_for_review(event: OrderShipped) -> None: ...


@subscribers.subscriber("receipts")
def send_receipt(job: SendReceipt) -> None: ...


@read_models.read_model("sales", tables=[Sale])
def record_sale(event: OrderPaid, session: orm.Session) -> None:
    session.add(Sale(event_id=event.event_id))


def create_app(routers=(subscribers, read_models), **options):
    """Return the application, also for ``--app``."""
    engine = sa.create_engine(os.environ[URL_VARIABLE])
    return Application.service(
        "shop", engine, metadata=Base.metadata, routers=routers, archive=True, **options
    )


def create_app_without_read_model():
    """For ``doctor``, which otherwise reads the whole history."""
    return create_app(routers=[subscribers])


@contextlib.contextmanager
def opened_app(**options):
    """Yield an application that is not running, and close its connections afterwards."""
    app = create_app(**options)
    try:
        yield app
    finally:
        app.store.close()
        app.engine.dispose()
