"""A service that test_servers.py runs under gunicorn (also as its config) and under Celery."""

import logging
import os
import threading
import time
from pathlib import Path

import sqlalchemy as sa
from celery import Celery, signals
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import Versioned

BROKER = os.environ.get("BROKER")
STARTS = os.environ["STARTS"].split(",")


class Paid(DomainEvent, name="forking.order.paid"):
    instalment: int


class Base(orm.DeclarativeBase):
    pass


class Order(Base, Versioned, AggregateRoot, name="forking.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)
    instalments: orm.Mapped[int]


exiting = threading.Event()
logging.basicConfig(level=logging.WARNING)
engine = sa.create_engine(os.environ["DATABASE_URL"])
app = Application.service(
    "forking",
    engine,
    metadata=Base.metadata,
    events=[Paid],
    broker=BROKER,
    topic=BROKER and os.environ["NAME"],
    group=BROKER and os.environ["NAME"],
    settings={"outbox.send-timeout": "15s"},  # no slow-send warning on a busy machine
)
Base.metadata.create_all(engine)  # leaves a pooled connection for the children to inherit


def note(file: str, text: str) -> None:
    with Path(file).open("a") as lines:
        lines.write(f"{text}\n")


def pay(order_id: str, instalments: int) -> None:
    """Commit each instalment separately."""
    order = Order(id=order_id)
    with app.session() as session:
        session.add(order)
        for number in range(instalments):
            order.instalments = number + 1
            order.collect_event(Paid(aggregate_id=order_id, instalment=number))
            session.commit()
    note("committed", f"{order_id} {os.getpid()}")
    time.sleep(0.02)  # so that the other worker takes the next request


@app.subscriber("receipts")
def on_paid(event: Paid) -> None:
    if event.aggregate_id == "last":  # in flight until the process has begun to exit
        note("in-flight", event.aggregate_id)
        while app.is_running and not exiting.is_set():
            time.sleep(0.01)
        time.sleep(0.3)
    elif "celery" in STARTS and event.instalment == 0:
        celery.send_task("receipt", args=[event.aggregate_id])
    note("delivered", f"{event.aggregate_id} {event.instalment}")


def wsgi(environ, start_response):
    _, order_id, instalments = environ["PATH_INFO"].split("/")
    pay(order_id, int(instalments))
    start_response("204 No Content", [])
    return []


def post_worker_init(worker):
    if "after" in STARTS:
        app.start()
    note("ready", str(os.getpid()))


def worker_exit(server, worker):
    exiting.set()  # the application's exit handlers do the shutdown


celery = Celery("forking", broker=os.environ.get("TASK_BROKER", "memory://"))
celery.conf.broker_transport_options = {"global_keyprefix": os.environ["NAME"]}
celery.conf.worker_enable_remote_control = False
celery.conf.worker_proc_alive_timeout = 60
celery.task(name="pay")(pay)


@celery.task(name="receipt")
def receipt(order_id: str) -> None:
    note("receipts", order_id)


@signals.worker_process_init.connect
def start_application(**_):
    app.start()
    note("ready", str(os.getpid()))


@signals.worker_process_shutdown.connect
def stop_application(**_):
    app.shutdown()


if "before" in STARTS:
    app.start()
