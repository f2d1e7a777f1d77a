"""The service without a broker. A small commit has an event, a job and a timer, and a bulk jobs."""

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
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.durable.worker import run_until_stopped
from tests.acceptance.faults.neighbours.trace import Trace
from tests.acceptance.faults.replicas.service import JOURNAL, Base, Order

ORDERS = range(10)

# The run and the writer signal to each other with these files.
CUT_OFF_REQUESTED = "cut-off-requested"
CUT_OFF_DONE = "cut-off-done"
STOP_REQUESTED = "stop-requested"
STOP_DONE = "stop-done"
# Lists the jobs of successful bulks, and the finished calls of their handler.
BULK_TRACE = "bulks.jsonl"

_COMMIT_INTERVAL_SECONDS = 0.2
_TIMER_DELAY = dt.timedelta(seconds=1)
_COMMITS_PER_BULK = 20
_BULK_KEYS = 8
_BULK_STEPS = 3
_BULK_JOBS_WITHOUT_KEY = 8  # their own transaction stores their deliveries
_NEWSLETTER_SECONDS = 0.05  # so that the last bulk's calls end after the cut-off

# Not the outbox, where a lost timer would leave no trace.
EXPECTED = sa.Table("expected", Base.metadata, sa.Column("label", sa.String(200), primary_key=True))
EXPECTED_IN_BULKS = sa.Table(
    "expected_in_bulks",
    Base.metadata,
    sa.Column("number", sa.Integer, nullable=False),
    sa.Column("step", sa.Integer, nullable=False),
)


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


class SendNewsletter(Job, name="replicas.send_newsletter"):
    """It shares no queue with a small commit, which a bulk would keep from the eager publisher."""

    number: int
    step: int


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
        turns = itertools.count(1)
        with app, confirmed.open("a", buffering=1) as file:
            while not is_stopping.wait(_COMMIT_INTERVAL_SECONDS):
                if (self.folder / STOP_REQUESTED).exists():
                    (self.folder / STOP_DONE).touch()
                    continue
                turn = next(turns)
                is_cutting_off = (self.folder / CUT_OFF_REQUESTED).exists()
                try:
                    if is_cutting_off or turn % _COMMITS_PER_BULK == 0:
                        self._commit_bulk(app, first_step=turn * _BULK_STEPS)
                    with app.session() as session, session.begin():
                        if is_cutting_off:
                            sa.event.listen(session, "after_commit", self._cut_off)
                        labels = _pay(session, next(order_ids))
                except (sa.exc.OperationalError, InfrastructureError) as error:
                    print("a commit failed, or its outcome is unknown:", repr(error), flush=True)
                else:
                    file.writelines(f"{label}\n" for label in labels)

    def _commit_bulk(self, app: Application[Any], first_step: int) -> None:
        steps = range(first_step, first_step + _BULK_STEPS)
        rows = [{"number": number, "step": step} for step in steps for number in range(_BULK_KEYS)]
        jobs = [SendNewsletter(aggregate_id=row["number"], **row) for row in rows]
        first_number = first_step * _BULK_JOBS_WITHOUT_KEY  # unique, because they have no order
        for number in range(first_number, first_number + _BULK_JOBS_WITHOUT_KEY):
            rows.append({"number": number, "step": 0})
            jobs.append(SendNewsletter(number=number, step=0))
        with app.session() as session, session.begin():
            # At MariaDB's default level, the insert below would leave all jobs to the sender.
            session.connection(execution_options={"isolation_level": "READ COMMITTED"})
            for job in jobs:
                enqueue(session, job)
            session.execute(EXPECTED_IN_BULKS.insert(), rows)
        trace = Trace(self.folder / BULK_TRACE)
        for row in rows:
            trace.write("confirmed", Call("newsletters", row["number"], row["step"]))

    def _cut_off(self, _session: orm.Session) -> None:
        """Lose the replica at the worst moment: it has the events, but not their deliveries."""
        self.cut_off()
        (self.folder / CUT_OFF_REQUESTED).rename(self.folder / CUT_OFF_DONE)

    def _application(self, roles: str) -> Application[Any]:
        app = Application.service(
            "shop",
            sa.create_engine(self.database_url),
            metadata=Base.metadata,
            events=[Paid, SendReceipt, ReminderDue, SendNewsletter],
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

        @app.subscriber("newsletters", concurrency=4)
        def send_newsletter(job: SendNewsletter) -> None:
            time.sleep(_NEWSLETTER_SECONDS)
            call = Call("newsletters", job.number, job.step)
            Trace(self.folder / BULK_TRACE).write("end", call)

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
