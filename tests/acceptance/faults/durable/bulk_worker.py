"""A worker that also sends mails: jobs whose handler has no session."""

import asyncio
import datetime as dt
import time
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.outbox.config import LARGE_COMMIT_SIZE
from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher
from pragmatic_ddd_app import Application, Job, Retry, enqueue
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.durable.worker import Worker, _wrap, async_url
from tests.acceptance.faults.neighbours.trace import Trace

CONCURRENCY = 4
TRACE = "mails.jsonl"

_KEYS_PER_ORDER = 3
_FIRST_WITHOUT_KEY = 1000
_MAX_WITHOUT_KEY = 6
_CALL_SECONDS = 0.02
_RETRY = Retry(attempts=3, first_delay=dt.timedelta(milliseconds=50))
_NO_CALL = Call("", 0, 0)
_SETTINGS = {
    "durable.lease": "4s",  # one that expires on a busy machine would repeat calls without a kill
    "durable.poll-interval": "1s",
    "outbox.poll-interval": "400ms",
    "outbox.store-timeout": "15s",
    "outbox.lease": "4s",
    "outbox.grace": "4s",
    "event.local.longest-call": "1s",
}


class SendMail(Job, name="durable.send_mail"):
    number: int
    step: int


def mails_of(order: int, step: int) -> list[Call]:
    """Return the mails of an order's event: in turn a bulk of 27 and a small commit of 6."""
    # Only the jobs with a key pass the sender, so there must be enough of those for a bulk.
    count = 7 if (order + step) % 2 else 1
    keys = range(order * _KEYS_PER_ORDER, (order + 1) * _KEYS_PER_ORDER)
    keyed = [Call("mails", key, step * 10 + index) for index in range(count) for key in keys]
    numbers = [call.step * _FIRST_WITHOUT_KEY + call.order for call in keyed[:_MAX_WITHOUT_KEY]]
    return keyed + [Call("mails", number, 0) for number in numbers]


def enqueue_mails(session: orm.Session, order: int, step: int) -> None:
    for call in mails_of(order, step):
        key = {"aggregate_id": call.order} if call.order < _FIRST_WITHOUT_KEY else {}
        enqueue(session, SendMail(number=call.order, step=call.step, **key))


@attrs.frozen(kw_only=True)
class BulkWorker(Worker):
    """Only the worker that ``announces`` commits mails, so that its own relay gets the bulks."""

    announces: bool = False

    def _application(self) -> Application[Any]:
        url = sa.make_url(self.database_url)
        # At MariaDB's default level, a handler's transaction leaves all its jobs to the sender.
        is_sqlite = url.get_backend_name() == "sqlite"
        options = {} if is_sqlite else {"isolation_level": "READ COMMITTED"}
        create = create_async_engine if self.is_async else sa.create_engine
        app = self.new_application(
            create(async_url(url) if self.is_async else url, **options),
            events=[shop.Changed, shop.Invoiced, SendMail],
            roles=self.roles,
            settings=_SETTINGS,
        )
        trace = Trace(self.folder / TRACE)

        def send(mail: SendMail) -> None:
            call = self._start(mail, trace)
            time.sleep(_CALL_SECONDS)
            trace.write("end", call)

        async def send_async(mail: SendMail) -> None:
            call = self._start(mail, trace)
            await asyncio.sleep(_CALL_SECONDS)
            trace.write("end", call)

        declare = app.subscriber("mails", concurrency=CONCURRENCY, retry=_RETRY)
        declare(send_async if self.is_async else send)
        if self.announces:
            app.subscriber("mailer")(_announce_async if self.is_async else _announce)
            self._trace_paths(trace)
        return app

    def _start(self, mail: SendMail, trace: Trace) -> Call:
        call = Call("mails", mail.number, mail.step)
        trace.write("start", call)
        has_failed = self.folder / f"failed-{mail.number}-{mail.step}"
        if (mail.number + mail.step) % 23 == 0 and not has_failed.exists():
            has_failed.touch()
            trace.write("failure", call)
            raise ValueError("this mail fails once")
        return call

    def _trace_paths(self, trace: Trace) -> None:
        def note_bulk(is_for_relay, count) -> None:
            if is_for_relay and count >= LARGE_COMMIT_SIZE:  # and not a small commit of a burst
                trace.write("bulk", _NO_CALL)

        def note_shared_commit(marked, *_) -> None:
            if len(marked) > 1:
                trace.write("shared_commit", _NO_CALL)

        def note_copy(copied, *_) -> None:
            if copied.event_types:
                trace.write("copy", _NO_CALL)

        def note_unqueued(claims, *_) -> None:
            if any(queue.is_unqueued for claim in claims for queue in claim.queues):
                trace.write("unqueued_claim", _NO_CALL)

        _wrap(SqlAlchemyDeliveryStore, "claim", after=note_unqueued)
        _wrap(SqlAlchemyDeliveryStore, "copy_in", after=note_copy)
        _wrap(EagerOutboxPublisher, "_is_for_relay", after=note_bulk)
        _wrap(
            SqlAlchemyDeliveryStore,
            "complete_each",
            before=lambda *_: self._fire("before_shared_commit"),
            after=note_shared_commit,
        )


def _announce(event: shop.Changed, session: orm.Session) -> None:
    enqueue_mails(session, int(event.aggregate_id), event.step)


async def _announce_async(event: shop.Changed, session: AsyncSession) -> None:
    _announce(event, session.sync_session)
