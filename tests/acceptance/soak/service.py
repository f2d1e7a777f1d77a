"""The application that the web processes and the workers of the soak import."""

import logging
import os
import time

import sqlalchemy as sa
from fastapi import FastAPI, Response

from pragmatic_ddd.ports import IUnitOfWork
from pragmatic_ddd_app import Application, enqueue
from tests.acceptance.soak import shop
from tests.support import servers

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
# The report counts the log's lines, to find problems that recur.
logging.getLogger("pragmatic_ddd.application.durable.call_log").setLevel(logging.WARNING)

engine = sa.create_engine(
    os.environ["SOAK_DATABASE"],
    pool_size=10,  # the total concurrency of the subscribers
    max_overflow=10,
    # The server has no TLS, but PyMySQL would load 0.8 MB of CA certificates for each connection.
    # glibc keeps that memory for each thread that has connected, which would hide a real leak.
    connect_args={"ssl_disabled": True},
)
app = Application.service(
    engine.url.database,
    engine,
    metadata=shop.Base.metadata,
    events=[shop.Charged, shop.OrderPlaced, shop.OrderPaid, shop.ReminderDue, shop.CheckoutEnded],
    routers=[shop.router],
    archive=True,
    roles="write",
    broker=f"rocketmq://{servers.rocketmq_name_server()}",
    topic=engine.url.database,
    # An hour is the shortest retention of deliveries.
    settings={
        "outbox.retention": "5min",
        "durable.retention": "1h",
    },
)
api = FastAPI(lifespan=app.lifespan)


@app.subscriber("topic-reader", topic=engine.url.database)
def read_topic(_event: shop.Charged) -> None:
    """Keeps a consumer running in each worker. It receives every event, and drops it as its own."""


def charge_account(key: str, work: IUnitOfWork) -> None:
    account = work.get(shop.Account, key)
    account.charges += 1
    account.collect_event(shop.Charged(aggregate_id=key, number=account.charges, note="x" * 300))


@api.post("/accounts/{key}/charges")
def charge(key: str) -> None:
    app.execute(charge_account, key)


@api.post("/orders/{key}")
def place(key: str) -> None:
    with app.unit_of_work() as work:
        order = shop.Order(id=key, placed_at=time.time())
        order.collect_event(shop.OrderPlaced(aggregate_id=key))
        reminder = shop.ReminderDue(aggregate_id=key)
        order.schedule_event(reminder, name="reminder", after=shop.PAYMENT_PERIOD)
        work.add(order)
        work.commit()


@api.post("/orders/{key}/payment")
def pay(key: str) -> None:
    with app.unit_of_work() as work:
        order = work.get(shop.Order, key)
        order.paid_at = time.time()
        order.collect_event(shop.OrderPaid(aggregate_id=key))
        order.cancel_scheduled_event("reminder")
        work.commit()


@api.post("/mails")
def request_mail() -> None:
    with app.unit_of_work() as work:
        mail = shop.Mail()
        work.session.add(mail)
        work.session.flush()
        enqueue(work, shop.SendMail(mail_id=mail.id))
        work.commit()


@api.get("/readyz")
def readiness() -> Response:
    return Response(*app.health_response("/readyz"))
