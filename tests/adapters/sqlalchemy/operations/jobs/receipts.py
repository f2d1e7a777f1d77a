"""A service with one job and two subscribers, of which ``mail`` fails for negative orders."""

import threading

import attrs

from pragmatic_ddd_app import Job, MessageContext, Retry, Router, enqueue
from tests.support.durable.service import PATIENCE, an_app

SLOW_ORDER = 999


class SendReceipt(Job, name="shop.send-receipt", aliases=("shop.mail-receipt",)):
    order_id: int
    details: dict[str, list[str]] = attrs.Factory(dict)


class Receipts:
    def __init__(self, engine, **arguments):
        self.sent = []
        self.closed_mailboxes = set()
        self.may_finish = threading.Event()
        router = Router()

        @router.subscriber("mail", retry=Retry(attempts=1))
        def mail(job: SendReceipt, context: MessageContext):
            if job.order_id < 0 or job.order_id in self.closed_mailboxes:
                raise ValueError("mailbox unavailable")
            if job.order_id == SLOW_ORDER:
                self.may_finish.wait(PATIENCE.total_seconds())
            self.sent.append((job, context))

        @router.subscriber("audit")
        def audit(job: SendReceipt):
            pass

        self.app = an_app(engine, routers=[router], **arguments)
        self.jobs = self.app.jobs

    def enqueue(self, *jobs, **options):
        """Commit jobs, and return the id of the first."""
        with self.app.session() as session, session.begin():
            ids = [enqueue(session, job, **options) for job in jobs]
        return ids[0]

    def work(self):
        with self.app:
            assert self.app.wait_until_idle(PATIENCE)

    def outcomes(self, message_id):
        view = self.jobs.find(message_id)
        return view.outcome, {state.subscriber: state.outcome for state in view.subscribers}
