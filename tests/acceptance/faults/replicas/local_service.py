"""The service without a broker. Each of its commits has an event, a job and a timer."""

import datetime as dt
import itertools
import logging
import signal
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_app import Application, Job, enqueue
from tests.acceptance.faults.durable.worker import run_until_stopped
from tests.acceptance.faults.replicas.service import JOURNAL, Base, Order

ORDERS = range(10)

# The run and the writer signal to each other with these files.
CUT_OFF_REQUESTED = "cut-off-requested"
CUT_OFF_DONE = "cut-off-done"
STOP_REQUESTED = "stop-requested"
STOP_DONE = "stop-done"

_COMMIT_INTERVAL_SECONDS = 0.2
_TIMER_DELAY = dt.timedelta(seconds=1)

# Not the outbox, where a lost timer would leave no trace.
EXPECTED = sa.Table("expected", Base.metadata, sa.Column("label", sa.String(200), primary_key=True))


# A label identifies each of these, because a timer's event gets a new id.
class Paid(DomainEvent, name="replicas.paid"):
    label: str
    step: int
    raised_at: float


class SendReceipt(Job, name="replicas.send_receipt"):
    label: str
    step: int
    raised_at: float


class ReminderDue(DomainEvent, name="replicas.reminder_due"):
    label: str
    raised_at: float


@attrs.frozen(kw_only=True)
class LocalService:
    """Each public method is the main function of a forked process, with default timeouts.

    Attributes:
        cut_off: Disconnects the database's replica.
    """

    database_url: str
    folder: Path
    cut_off: Callable[[], None]

    def work(self) -> None:
        """Run a worker until SIGTERM."""
        roles = "relay,consume"
        run_until_stopped(self._application(roles), self.folder, roles=roles)

    def write(self, roles: str, confirmed: Path) -> None:
        """Commit until asked to stop, list what was committed, and keep running until SIGTERM."""
        logging.basicConfig(level=logging.INFO, format="%(asctime)s writer %(message)s", force=True)
        is_stopping = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
        app = self._application(roles)
        order_ids = itertools.cycle(ORDERS)
        with app, confirmed.open("a", buffering=1) as file:
            while not is_stopping.wait(_COMMIT_INTERVAL_SECONDS):
                if (self.folder / STOP_REQUESTED).exists():
                    (self.folder / STOP_DONE).touch()
                    continue
                try:
                    with app.session() as session, session.begin():
                        sa.event.listen(session, "after_commit", self._cut_off_if_requested)
                        labels = _pay(session, next(order_ids))
                except (sa.exc.OperationalError, InfrastructureError) as error:
                    print("a commit failed, or its outcome is unknown:", repr(error), flush=True)
                else:
                    file.writelines(f"{label}\n" for label in labels)

    def _cut_off_if_requested(self, _session: orm.Session) -> None:
        """Lose the replica at the worst moment: it has the events, but not their deliveries."""
        request = self.folder / CUT_OFF_REQUESTED
        if request.exists():
            self.cut_off()
            request.rename(self.folder / CUT_OFF_DONE)

    def _application(self, roles: str) -> Application[Any]:
        app = Application(
            sa.create_engine(self.database_url),
            metadata=Base.metadata,
            events=[Paid, SendReceipt, ReminderDue],
            durable=True,
            roles=roles,
        )

        @app.subscriber("payments")
        def record_payment(event: Paid, session: orm.Session) -> None:
            _append(session, event, event.step)

        @app.subscriber("receipts")
        def send_receipt(job: SendReceipt, session: orm.Session) -> None:
            _append(session, job, job.step)

        @app.subscriber("reminders")
        def remind(event: ReminderDue, session: orm.Session) -> None:
            _append(session, event, step=0)  # a locked timer may fire after a later one

        return app


def _pay(session: orm.Session, order_id: int) -> list[str]:
    order = session.get_one(Order, order_id)
    order.step += 1
    key = str(order_id)
    token = uuid.uuid4().hex
    now = time.monotonic()
    event = Paid(aggregate_id=key, label=f"event-{token}", step=order.step, raised_at=now)
    job = SendReceipt(aggregate_id=key, label=f"job-{token}", step=order.step, raised_at=now)
    reminder = ReminderDue(aggregate_id=key, label=f"timer-{token}", raised_at=now)
    order.collect_event(event)
    enqueue(session, job)
    order.schedule_event(reminder, name=token, after=_TIMER_DELAY)
    labels = [event.label, job.label, reminder.label]
    session.execute(EXPECTED.insert(), [{"label": label} for label in labels])
    return labels


def _append(session: orm.Session, event: Paid | SendReceipt | ReminderDue, step: int) -> None:
    row = {
        "event_id": event.label,
        "order_id": int(event.aggregate_id),
        "step": step,
        "raised_at": event.raised_at,
        "handled_at": time.monotonic(),
        "stream": event.event_type,
    }
    session.execute(JOURNAL.insert(), row)
