"""Turns subscriptions into durable subscribers.

A handler with a session marks its deliveries as DONE in that session's transaction. For any other
handler they are marked after it has returned, as they are with a watermark or a custom inbox, which
has a transaction of its own and drops the repetition after a crash.
"""

import contextlib
import datetime as dt
import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from pragmatic_ddd.application.durable.config import Retry, RetryLater
from pragmatic_ddd.application.durable.subscribers import (
    DurableHandler,
    DurableSubscriber,
    ThreadWorkers,
)
from pragmatic_ddd.application.events.dispatch import reject_unfinished
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from pragmatic_ddd.ports import OutboxMessage, message_headers
from pragmatic_ddd.ports.deliveries import ClaimedDelivery
from pragmatic_ddd_app.arguments import OWN_HEADERS
from pragmatic_ddd_app.durable.concurrency import ConnectionSlots, TaskWorkers
from pragmatic_ddd_app.handlers import HandlerContext, Run, Transactional, Work, name_in
from pragmatic_ddd_app.subscribers import Subscription, subscribed_names
from pragmatic_ddd_sqlalchemy.dialects.inbox_sql import InboxSql
from pragmatic_ddd_sqlalchemy.errors import is_aborted_by_peer
from pragmatic_ddd_sqlalchemy.inbox.handler_transaction import CONNECTION_SLOT, HandlerTransactions
from pragmatic_ddd_sqlalchemy.transactions import back_off

Events = Sequence[DomainEvent]
Deliveries = Sequence[ClaimedDelivery]
Span = Callable[[str, Events], AbstractContextManager[object]]

_MAX_CONFLICTS = 8
_CONTENTION_DELAY = dt.timedelta(milliseconds=500)
_PER_MESSAGE_HEADERS = OWN_HEADERS | {
    message_headers.CORRELATION_ID,
    message_headers.CAUSATION_ID,
    message_headers.TRACEPARENT,
    message_headers.TRACESTATE,
}


@attrs.define(kw_only=True, eq=False)
class DurableHandlers:
    """Builds the subscribers of one start.

    Attributes:
        context: What handlers run with.
        engine: The application's engine.
        table: The deliveries table.
        complete: Marks deliveries as DONE on a connection.
        span: Returns a context manager around a subscriber's call, for tracing.
        slots: Limits the connections of the handlers. Set by ``build``.
    """

    context: HandlerContext
    engine: sa.Engine
    table: sa.Table
    complete: Callable[[sa.Connection, Deliveries], None]
    span: Span = lambda *_: contextlib.nullcontext()
    slots: ConnectionSlots = attrs.field(init=False)
    _with_session: dict[str, int] = attrs.field(factory=dict, init=False)

    def build(self, subscriptions: Sequence[Subscription]) -> list[DurableSubscriber]:
        """Return one subscriber for each name, or raise ``SubscriptionError``."""
        subscribers = []
        for name in dict.fromkeys(one.name for one in subscriptions):
            named = [one for one in subscriptions if one.name == name]
            handlers: dict[str, DurableHandler] = {}
            for one in named:
                handlers |= dict.fromkeys(sorted(subscribed_names([one])), self._handler(one))
            in_tasks = all(one.runs_in_task for one in named)
            subscribers.append(
                DurableSubscriber(
                    name=name,
                    handlers=handlers,
                    concurrency=named[0].options.concurrency,
                    workers=TaskWorkers(self.context.loop) if in_tasks else ThreadWorkers(),
                )
            )
        self.slots = ConnectionSlots(self.engine, self._with_session)
        return subscribers

    def _handler(self, one: Subscription) -> DurableHandler:
        context, run = self.context, self.context.runner(one)
        prepared = context.prepare(one, run)
        if isinstance(prepared, Transactional):
            self._with_session[one.name] = one.options.concurrency
            prepared = prepared._replace(begin=functools.partial(self._begin, one, prepared.begin))
            if one.inbox == "watermark":
                begin, handle = prepared
                checked = Transactional(begin, lambda *given: _check_result(handle(*given)))
                prepared = context.in_transaction(one, checked, run)
        if isinstance(prepared, Transactional):
            core = self._transactional(one, prepared, run)
        else:
            core = functools.partial(_call_plain, one, prepared)
        around, is_marked = context.around(one), isinstance(prepared, Transactional)

        def call(events: Events, deliveries: Deliveries) -> bool:
            with self.span(one.name, events), _pool_timeout_as_outage():
                around(events[0], lambda _: core(events, deliveries))
            return is_marked

        return DurableHandler(
            call=call,
            condition=context.condition(one),
            retry=one.options.retry or Retry(),
            depends_on=tuple(one.depends_on),
            batch_size=one.options.batch_size or 1,
            batch_key=self._batch_key(one),
            saga_key=one.saga.id_of if one.saga else None,
        )

    def _begin(self, one: Subscription, begin: Callable[[], Work]) -> Work:
        work = begin()
        session: Any = getattr(work, "session", work)
        session.info[CONNECTION_SLOT] = self.slots.slot(one.name)
        return work

    def _transactional(
        self, one: Subscription, prepared: Transactional, run: Run
    ) -> Callable[[Events, Deliveries], None]:
        transactions = HandlerTransactions(prepared.begin, self.table, is_lazy=not one.inbox)
        inbox, name = InboxSql(self.context.inbox_table), one.name
        if one.inbox and self.context.namespace:
            name = name_in(self.context.namespace, name)

        def transact(events: Events, deliveries: Deliveries) -> None:
            new = list(events)

            def mark(connection: sa.Connection) -> None:
                self.complete(connection, deliveries)
                if one.inbox:
                    rows = (
                        (each, {"subscriber": name, "message_id": each.event_id}) for each in events
                    )
                    new[:] = [each for each, row in rows if inbox.insert(connection, row)]

            def handle(work: Work) -> None:
                if new:
                    _check_result(prepared.handle(_argument(one, new), work))

            _repeat_after_conflict(
                lambda: transactions.run(mark, handle, (events[0].event_id,)),
                is_saga=bool(one.saga),
            )

        if one.is_async:
            return lambda events, deliveries: run(greenlet_spawn(transact, events, deliveries))
        return transact

    def _batch_key(self, one: Subscription) -> Callable[[OutboxMessage], Hashable]:
        """Keep tenants apart: a batch runs in the context of its first message."""
        sees_headers = not all(each.is_transactional for each in one.parameters)
        if sees_headers or self.context.middleware or one.middleware:
            return lambda message: frozenset(
                item for item in message.headers.items() if item[0] not in _PER_MESSAGE_HEADERS
            )
        return lambda message: tuple(map(message.headers.get, self.context.propagate))


@contextlib.contextmanager
def _pool_timeout_as_outage() -> Iterator[None]:
    try:
        yield
    except (sa.exc.TimeoutError, OutboxStoreError) as error:
        is_timeout = any(isinstance(one, sa.exc.TimeoutError) for one in (error, error.__cause__))
        if not is_timeout or isinstance(error, InboxUnavailableError):
            raise
        raise InboxUnavailableError(
            "the connection pool is exhausted: take the session as a parameter instead of opening "
            "one, raise pool_size, or lower the concurrency"
        ) from error


def _call_plain(
    one: Subscription, handler: Callable[[Any], object], events: Events, _: Deliveries
) -> None:
    _check_result(handler(_argument(one, events)))


def _check_result(result: object) -> None:
    if isinstance(result, RetryLater):  # it would count as a success
        raise TypeError("the handler returned RetryLater: raise it instead")
    reject_unfinished(result)


def _argument(one: Subscription, events: Events) -> DomainEvent | list[DomainEvent]:
    return events[0] if one.options.batch_size is None else list(events)


def _repeat_after_conflict(transact: Callable[[], object], *, is_saga: bool) -> None:
    """Use no attempt for a deadlock or a serialization failure, which concurrency causes."""
    for number in range(1, _MAX_CONFLICTS + 1):
        try:
            transact()
        except Exception as error:
            if not any(map(is_aborted_by_peer, (error, error.__cause__))):
                raise
            if number == _MAX_CONFLICTS:
                if is_saga:  # many aggregates contend for one instance by design
                    raise RetryLater(_CONTENTION_DELAY) from error
                raise
            back_off(number)
        else:
            return
