"""The programs of ``test_redeliveries.py``."""

import datetime as dt
import os
import signal
import threading

from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import an_event_manager


def crash_on_poison():
    def handle(event):
        if event.aggregate_id == "poison":
            os.kill(os.getpid(), signal.SIGKILL)

    events = an_event_manager(
        os.environ["EXCHANGE"],
        url=os.environ["URL"],
        consumer_group=os.environ["GROUP"],
        max_attempts=int(os.environ["ATTEMPTS"]),
        consumer_threads=1,
        connect_timeout=dt.timedelta(seconds=30),
        confirm_timeout=dt.timedelta(seconds=30),
    )
    events.register_subscriber("stock", OrderPaid, handle)
    events.start()
    threading.Event().wait(30)
