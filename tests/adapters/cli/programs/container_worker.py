"""The applications of ``test_first_process.py``, which print where they wait."""

import multiprocessing
import os
import signal
import time

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Application, Job, Router, enqueue


class SendReceipt(Job, name="container.send-receipt"):
    pass


router = Router()


def wait(stage):
    print(f"{stage} as {os.getpid()}", flush=True)
    time.sleep(120)


@router.subscriber("mail")
def send_receipt(job: SendReceipt) -> None:
    child = multiprocessing.get_context("fork").Process(target=report_sigterm_action)
    child.start()
    child.join()
    wait("handling")


def report_sigterm_action():
    print(f"child has {signal.getsignal(signal.SIGTERM)!r}", flush=True)


def slow_app():
    context = multiprocessing.get_context("fork")
    child = context.Process(target=signal.raise_signal, args=[signal.SIGTERM])
    child.start()
    child.join()
    print(f"child ended with {child.exitcode}", flush=True)
    wait("loading")


def busy_app():
    engine = sa.create_engine("sqlite:///shop.db")
    metadata = sa.MetaData()
    settings = {"durable.shutdown-timeout": "2min"}
    app = Application.service(
        "shop", engine, metadata=metadata, routers=[router], settings=settings
    )
    metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        enqueue(session, SendReceipt())
    return app
