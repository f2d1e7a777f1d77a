"""Turns a subscription into the function that an event manager calls.

From the outside in::

    the cause of new events ─▶ middleware ─▶ inbox or transaction ─▶ injection ─▶ handler

Event managers call subscribers in threads. For an ``async def``, that thread waits while the
coroutine runs on the event loop, so order, retries and dead letters work as for a plain function.
"""

import asyncio
import contextvars
import functools
import inspect
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar, cast

import attrs
import punq
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.events.dispatch import reject_unfinished
from pragmatic_ddd.application.events.handler_errors import as_failure, is_from_signal
from pragmatic_ddd.application.inbox import OnceSubscriber, Wait, once
from pragmatic_ddd.application.inbox.namespaces import stored_name
from pragmatic_ddd.application.message_context import MessageContext, current_cause
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import IBroadcastMessenger, ISubscriberRegistry
from pragmatic_ddd.ports.inbox import Arrival, EventGap, Handling, IInbox
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_app.injection import Injector, Source
from pragmatic_ddd_app.middleware import (
    Middleware,
    await_inside,
    call_inside,
    in_thread,
    needs_loop,
)
from pragmatic_ddd_app.sessions import SessionFactory, Sessions
from pragmatic_ddd_app.subscribers import Subscription
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, SqlAlchemyUnitOfWork, SqlAlchemyWatermarkInbox
from pragmatic_ddd_sqlalchemy.connections.event_loops import call_on
from pragmatic_ddd_sqlalchemy.tables import MAX_KEY_LENGTH
from pragmatic_ddd_sqlalchemy.unit_of_work import OWNED_BY_HANDLER

_logger = logging.getLogger(__name__)

T = TypeVar("T")
Handler: TypeAlias = Callable[[Any], object]
Run: TypeAlias = Callable[[Coroutine[Any, Any, Any]], Any]
Work: TypeAlias = Session | SqlAlchemyUnitOfWork

_ASYNC_SESSION = "pragmatic_ddd.async_session"  # a key in the info of its sync session


class Transactional(NamedTuple):
    """A handler that needs a session: ``handle`` takes the event and the result of ``begin``."""

    begin: Callable[[], Work]
    handle: Callable[[Any, Work], object]


@attrs.frozen(kw_only=True)
class HandlerContext:
    """What subscribers run with.

    Attributes:
        sessions: Creates the sessions of handlers.
        loop: Returns the event loop for ``async def`` functions.
        inbox_table: The table for ``inbox=True``.
        watermark_table: The table for ``inbox="watermark"``.
        namespace: The setting ``inbox.namespace``.
        existing_rows: The setting ``inbox.existing-rows``.
        container: Provides the services that handlers ask for.
        messenger: Returns the application's messenger.
        middleware: The application's middleware.
        propagate: The headers that new events inherit, besides the ids.
    """

    sessions: Sessions
    loop: Callable[[], asyncio.AbstractEventLoop]
    inbox_table: sa.Table
    watermark_table: sa.Table
    namespace: str | None
    existing_rows: str | None
    container: punq.Container | None
    messenger: Callable[[], IBroadcastMessenger]
    middleware: Sequence[Middleware]
    propagate: Sequence[str]

    def register(self, subscriptions: Sequence[Subscription], to: ISubscriberRegistry) -> None:
        """Register the handlers for their events. If one cannot be built, register none."""
        for one, handler in [(one, self._handler(one)) for one in subscriptions]:
            one.register(to, handler, self.condition(one))

    def condition(self, one: Subscription) -> Handler | None:
        """Return a subscriber's condition as a blocking function."""
        return one.condition and _blocking(one.condition, self._run)

    def runner(self, one: Subscription) -> Run:
        """Return the function that runs a subscriber's coroutines, inside ``around``."""
        has_middleware = self.middleware or one.middleware
        return await_only if has_middleware and one.runs_in_task else self._run

    def around(self, one: Subscription) -> Callable[[DomainEvent, Handler], None]:
        """Return a function that calls a handler inside the middleware, with its event as cause."""
        middleware = (*self.middleware, *one.middleware)
        on_loop = one.is_async or any(map(needs_loop, middleware))
        spawn = greenlet_spawn if one.runs_in_task else in_thread

        def call(event: DomainEvent, core: Handler) -> None:
            def handle() -> None:
                reject_unfinished(core(event))

            token = current_cause.set((event, self.propagate))
            try:
                if not middleware:
                    handle()
                elif on_loop:
                    context = MessageContext.of(event, one.name)
                    self._run(await_inside(middleware, context, lambda: spawn(handle)))
                else:
                    call_inside(middleware, MessageContext.of(event, one.name), handle)
            finally:
                current_cause.reset(token)

        return call

    def prepare(self, one: Subscription, run: Run) -> Handler | Transactional:
        """Return the handler with its arguments, and with its inbox if that is a custom one."""
        if isinstance(one.handler, OnceSubscriber):
            return self._in_namespace(one.handler)
        if not one.parameters:
            return _blocking(one.handler, run)
        injector = Injector(
            subscriber=one.name,
            handler=one.handler,
            parameters=one.parameters,
            container=self.container,
            messenger=self.messenger,
        )
        self._warn_of_service_in_place_of_session(one)
        new_session = self._session_factory(one)
        sources = self._sources(one, injector, new_session)
        if not isinstance(one.inbox, bool | str):
            call = _blocking(lambda e, work: injector.call(e, {Source.CUSTOM_INBOX: work}), run)
            return self._once(one, one.inbox, call)
        if sources.isdisjoint({Source.SESSION, Source.UNIT_OF_WORK}):
            return _blocking(lambda event: injector.call(event, {}), run)
        if not (self.middleware or one.middleware):
            self._check_bind(one, new_session)
        begin = functools.partial(_begin, new_session, as_unit=Source.UNIT_OF_WORK in sources)

        def handle(event: DomainEvent, work: Work) -> object:
            result = injector.call(event, _values_of(work))
            return await_only(result) if self.sessions.is_async else result

        return Transactional(begin, handle)

    def in_transaction(self, one: Subscription, prepared: Transactional, run: Run) -> Handler:
        """Return the handler in its inbox, or else in a plain transaction."""
        begin, handle = prepared
        if not one.inbox:
            transact = functools.partial(_transact, begin, handle)
            return (lambda e: run(greenlet_spawn(transact, e))) if one.is_async else transact
        inbox: IInbox[Any] = SqlAlchemyInbox(begin, self.inbox_table)
        if one.inbox == "watermark":
            inbox = SqlAlchemyWatermarkInbox(begin, self.watermark_table, unplaced=inbox)
        return self._once(one, _InboxOnLoop(inbox, run) if one.is_async else inbox, handle)

    def _handler(self, one: Subscription) -> Handler:
        run, around = self.runner(one), self.around(one)
        found = self.prepare(one, run)
        core = self.in_transaction(one, found, run) if isinstance(found, Transactional) else found
        return lambda event: around(event, core)

    def _warn_of_service_in_place_of_session(self, one: Subscription) -> None:
        second = one.parameters[0]
        if not one.inbox or self.container is None or second.source is not Source.SESSION:
            return
        is_class = isinstance(second.annotation, type) and not (
            second.is_sync(subclasses=True) or second.is_async
        )
        if is_class and second.annotation not in (inspect.Parameter.empty, Any, object):
            _logger.warning(
                "subscriber %r: with an inbox, the second parameter %r receives the session, not a "
                "%s; add a session parameter before it",
                *(one.name, second.name, second.annotation.__qualname__),
            )

    def _session_factory(self, one: Subscription) -> SessionFactory:
        wanted = one.session_class(is_engine_async=self.sessions.is_async)
        try:
            return self.sessions.of_class(wanted)
        except TypeError as error:
            problem = (
                f"subscriber {one.name!r}: cannot create a {wanted.__qualname__ if wanted else ''} "
                f"({error}); pass its factory as Application(sessions=...)"
            )
            if not one.inbox:
                raise SubscriptionError(problem) from error
            _logger.warning("%s. It gets the default session instead", problem)
            return self.sessions.default  # type: ignore[no-any-return]

    def _check_bind(self, one: Subscription, new_session: SessionFactory) -> None:
        """Reject a session that needs context variables, which a subscriber's thread lacks."""
        session = _begin(new_session, as_unit=False)
        if session.bind is not None:
            return
        try:
            contextvars.Context().run(session.get_bind, clause=sa.update(self.inbox_table))
        except sa.exc.UnboundExecutionError:
            pass  # it has a bind for each model
        except Exception as error:
            raise SubscriptionError(
                f"subscriber {one.name!r}: sessions cannot find its engine in a background thread "
                f"({type(error).__name__}): provide its context with middleware, as in "
                "middleware=[lambda _: flask_app.app_context()]"
            ) from error

    def _sources(
        self, one: Subscription, injector: Injector, new_session: SessionFactory
    ) -> set[Source]:
        """Check the handler's services, and return where its arguments come from."""
        if all(each.source is not Source.CONTAINER for each in one.parameters):
            return {each.source for each in one.parameters}
        placeholder = _Placeholder(aggregate_id="startup-check")
        if one.has_custom_inbox or one.is_async != self.sessions.is_async:
            return injector.sources(placeholder, {})
        work = _begin(new_session, as_unit=True)
        try:
            return injector.sources(placeholder, _values_of(work))
        finally:
            cast("SqlAlchemyUnitOfWork", work).session.close()

    def _once(self, one: Subscription, inbox: IInbox[Any], handle: Callable[..., Any]) -> Handler:
        return self._in_namespace(once(inbox, one.name, handle, on_gap=one.on_gap or Wait()))

    def _in_namespace(self, handler: OnceSubscriber[Any, Any]) -> Handler:
        if self.namespace is None:
            return handler
        return attrs.evolve(handler, subscriber=name_in(self.namespace, handler.subscriber))

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a subscriber's coroutine on the loop, with the effects of a call in this thread.

        The context variables that it sets are set here too, for a commit that follows. Its
        exception is raised here and not in its task, where ``SystemExit`` would stop the loop.
        """

        async def run() -> tuple[Any, Exception | None, contextvars.Context]:
            try:
                return await coroutine, None, contextvars.copy_context()
            except BaseException as error:
                if is_from_signal(error):
                    raise
                return None, as_failure(error), contextvars.Context()

        result, failure, variables = call_on(self.loop(), run())
        if failure is not None:
            raise failure
        for variable, value in variables.items():
            variable.set(value)
        return cast("T", result)


def name_in(namespace: str, subscriber: str) -> str:
    """Return the name that an inbox stores, or raise ``SubscriptionError`` if it is too long."""
    name = stored_name(namespace, subscriber)
    if len(name) > MAX_KEY_LENGTH:
        raise SubscriptionError(
            f"subscriber {subscriber!r}: with inbox.namespace, the stored name must have "
            f"at most {MAX_KEY_LENGTH} characters, got {len(name)}"
        )
    return name


class _Placeholder(DomainEvent, name="pragmatic-ddd.startup-check"):
    """The event in the ``MessageContext`` with which services are created at the start."""


@attrs.frozen
class _InboxOnLoop:
    """Runs the transactions of an inbox on the event loop that its connections belong to."""

    inbox: IInbox[Any]
    run: Run

    def handle(
        self, arrival: Arrival, handler: Callable[[Any], object], *, past_gap: bool = False
    ) -> Handling | EventGap:
        handling = greenlet_spawn(self.inbox.handle, arrival, handler, past_gap=past_gap)
        return cast("Handling | EventGap", self.run(handling))


def _blocking(function: Callable[..., Any], run: Run) -> Callable[..., Any]:
    """Return a function for a thread, which runs an awaitable result on the event loop."""

    def call(*arguments: object) -> object:
        result = function(*arguments)
        return run(result) if inspect.iscoroutine(result) else result

    return call


def _begin(new_session: SessionFactory, *, as_unit: bool) -> Any:  # noqa: ANN401
    session = new_session()
    session.info[OWNED_BY_HANDLER] = True
    if isinstance(session, AsyncSession):
        session.info[_ASYNC_SESSION] = session
        session = session.sync_session
    return SqlAlchemyUnitOfWork(session) if as_unit else session


def _values_of(work: Work) -> dict[Source, object]:
    """Return the session and the unit of work in the form that the handler uses."""
    if isinstance(work, Session):
        return {Source.SESSION: work.info.get(_ASYNC_SESSION, work)}
    if (session := work.session.info.get(_ASYNC_SESSION)) is None:
        return {Source.SESSION: work.session, Source.UNIT_OF_WORK: work}
    return {Source.SESSION: session, Source.UNIT_OF_WORK: AsyncUnitOfWork(session, work=work)}


def _transact(
    begin: Callable[[], Work], handle: Callable[[DomainEvent, Work], object], event: DomainEvent
) -> None:
    """Run a handler without an inbox, and commit what it has not committed itself."""
    with begin() as work:
        reject_unfinished(handle(event, work))
        # The session stays usable after its unit of work has ended.
        (work if isinstance(work, Session) or not work.has_ended else work.session).commit()
