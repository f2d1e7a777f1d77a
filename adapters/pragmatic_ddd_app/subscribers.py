"""Subscribers declared with ``@app.subscriber``, and their registration with an event manager.

Event managers call subscribers in threads. For an ``async def``, that thread waits while the
coroutine runs on the event loop, so order, retries and dead letters work as for a plain function.
"""

import asyncio
import contextvars
import inspect
import types
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Literal, TypeVar

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from pragmatic_ddd.application.events.handler_errors import as_failure, is_from_signal
from pragmatic_ddd.application.inbox import OnceSubscriber, Wait, once
from pragmatic_ddd.application.inbox.namespaces import stored_name
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.callables import is_async, takes_arguments
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import Delivery, ISubscriberRegistry, IUnitOfWork
from pragmatic_ddd.ports.inbox import Arrival, EventGap, Handling, IGapPolicy, IInbox
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, SqlAlchemyUnitOfWork, SqlAlchemyWatermarkInbox
from pragmatic_ddd_sqlalchemy.connections.event_loops import call_on
from pragmatic_ddd_sqlalchemy.tables import MAX_KEY_LENGTH

T = TypeVar("T")
InboxChoice = bool | Literal["watermark"] | IInbox[Any]
Condition = Callable[[Any], bool | Awaitable[bool]]
EventTypes = Sequence[type[DomainEvent]]

_UNITS_OF_WORK = (IUnitOfWork, SqlAlchemyUnitOfWork, AsyncUnitOfWork)
_SYNC_ARGUMENTS = (Session, IUnitOfWork, SqlAlchemyUnitOfWork)


@attrs.frozen(kw_only=True)
class HandlerContext:
    """What subscribers run with.

    Attributes:
        sessions: Creates the sync session of an inbox transaction.
        async_engine: The engine of these sessions, if it is async.
        loop: Returns the event loop for ``async def`` functions.
        inbox_table: The table for ``inbox=True``.
        watermark_table: The table for ``inbox="watermark"``.
        namespace: The setting ``inbox.namespace``.
        existing_rows: The setting ``inbox.existing-rows``.
    """

    sessions: Callable[[], Session]
    async_engine: AsyncEngine | None
    loop: Callable[[], asyncio.AbstractEventLoop]
    inbox_table: sa.Table
    watermark_table: sa.Table
    namespace: str | None = None
    existing_rows: str | None = None


@attrs.frozen(kw_only=True)
class Subscription:
    """A handler and the arguments of its decorator; see ``Application.subscriber``."""

    name: str
    handler: Callable[..., Any]
    event_types: EventTypes
    takes_unit_of_work: bool
    inbox: InboxChoice
    on_gap: IGapPolicy | None
    condition: Condition | None
    depends_on: Sequence[str]
    delivery: Delivery

    def check(self, *, is_engine_async: bool) -> None:
        """Raise ``SubscriptionError`` if the arguments do not fit each other or the engine."""
        problem = self._problem() or _signature_problem(self.handler, has_inbox=bool(self.inbox))
        if self.inbox in (True, "watermark"):
            problem = problem or _engine_problem(self.handler, is_engine_async=is_engine_async)
        if problem:
            raise SubscriptionError(f"subscriber {self.name!r}: {problem}")

    def register(self, registry: ISubscriberRegistry, context: HandlerContext) -> None:
        """Register the handler for each of its event types."""
        handler = self._with_inbox(context) if self.inbox else self.handler
        if isinstance(handler, OnceSubscriber):
            handler = _in_namespace(handler, context.namespace)
        else:
            handler = _blocking(handler, context)
        condition = None if self.condition is None else _blocking(self.condition, context)
        for event_type in self.event_types:
            registry.register_subscriber(
                self.name,
                event_type,
                handler,
                condition=condition,
                depends_on=self.depends_on,
                delivery=self.delivery,
            )

    def _problem(self) -> str | None:
        is_watermark = self.inbox == "watermark"
        if not (isinstance(self.inbox, bool) or is_watermark or hasattr(self.inbox, "handle")):
            return f'inbox must be True, False, "watermark" or an IInbox, got {self.inbox!r}'
        if self.delivery not in list(Delivery):
            return f"delivery must be a pragmatic_ddd.ports.Delivery, got {self.delivery!r}"
        if self.condition is not None and not takes_arguments(self.condition, 1):
            return "condition must be a function that takes the event"
        if self.on_gap is not None and isinstance(self.inbox, bool):
            return 'on_gap needs inbox="watermark", which detects gaps'
        if is_watermark and (self.condition or self.delivery is Delivery.DELAYED):
            return (
                'inbox="watermark" must receive every event in order: remove condition and delivery'
            )
        return None

    def _with_inbox(self, context: HandlerContext) -> Callable[[Any], None]:
        on_gap = self.on_gap or Wait()
        if not isinstance(self.inbox, bool | str):
            return once(self.inbox, self.name, _blocking(self.handler, context), on_gap=on_gap)

        def begin() -> Any:  # noqa: ANN401  # as the handler declares
            session = context.sessions()
            return SqlAlchemyUnitOfWork(session) if self.takes_unit_of_work else session

        inbox: IInbox[Any] = SqlAlchemyInbox(begin, context.inbox_table)
        if self.inbox == "watermark":
            inbox = SqlAlchemyWatermarkInbox(begin, context.watermark_table, unplaced=inbox)
        if context.async_engine is None:
            return once(inbox, self.name, self.handler, on_gap=on_gap)

        def handler(event: DomainEvent, work: Session | SqlAlchemyUnitOfWork) -> None:
            await_only(self.handler(event, _as_async(work, context.async_engine)))

        return once(_InboxOnLoop(inbox, context.loop), self.name, handler, on_gap=on_gap)


@attrs.frozen
class _InboxOnLoop:
    """Runs the transactions of an inbox on the event loop that its connections belong to."""

    inbox: IInbox[Any]
    loop: Callable[[], asyncio.AbstractEventLoop]

    def handle(
        self, arrival: Arrival, handler: Callable[[Any], object], *, past_gap: bool = False
    ) -> Handling | EventGap:
        handling = greenlet_spawn(self.inbox.handle, arrival, handler, past_gap=past_gap)
        return _run_on(self.loop(), handling)


def event_types_of(
    name: str, handler: Callable[..., object], declared: object, known: EventTypes
) -> EventTypes:
    """Return the known events that match a class or a union, by default the first annotation.

    Raises:
        SubscriptionError: There is no such annotation, or a class matches no known event.
    """
    wanted = _annotation(handler, 0, known) if declared is None else declared
    is_union = typing.get_origin(wanted) in (typing.Union, types.UnionType)
    found: list[type[DomainEvent]] = []
    for one in typing.get_args(wanted) if is_union else [wanted]:
        if not isinstance(one, type) or not issubclass(one, DomainEvent):
            got = "no annotation" if one is inspect.Parameter.empty else repr(one)
            raise SubscriptionError(
                f"subscriber {name!r}: annotate the handler's first parameter with an event "
                f"class, or pass event_type=; got {got}"
            )
        matches = [each for each in known if issubclass(each, one)]
        if not matches:
            raise SubscriptionError(
                f"subscriber {name!r}: add {one.__qualname__} to Application(events=[...])"
            )
        found += matches
    return list(dict.fromkeys(found))


def takes_unit_of_work(handler: Callable[..., object]) -> bool:
    """Return whether a handler's second parameter is annotated as a unit of work."""
    return _annotation(handler, 1, _UNITS_OF_WORK) in _UNITS_OF_WORK


def _annotation(handler: Callable[..., object], position: int, classes: Sequence[type]) -> object:
    """Return one parameter's annotation. The others may name types that are not imported."""
    parameters = list(inspect.signature(handler).parameters.values())
    if position >= len(parameters):
        return inspect.Parameter.empty
    holder = types.SimpleNamespace(__annotations__={"it": parameters[position].annotation})
    function = inspect.unwrap(getattr(handler, "func", handler))
    # The classes resolve names that are local to an application factory.
    names: Mapping[str, object] = {one.__name__: one for one in classes}
    try:
        return typing.get_type_hints(holder, {**names, **getattr(function, "__globals__", {})})[
            "it"
        ]
    except (NameError, AttributeError):
        return parameters[position].annotation


def _engine_problem(handler: Callable[..., object], *, is_engine_async: bool) -> str | None:
    is_handler_async = is_async(handler) or is_async(inspect.unwrap(handler))
    if is_handler_async and not is_engine_async:
        return "an async def inbox handler needs an AsyncEngine: pass one, or use a plain def"
    if is_engine_async and not is_handler_async:
        return "with an AsyncEngine, an inbox handler must be an async def"
    if is_engine_async and _annotation(handler, 1, _SYNC_ARGUMENTS) in _SYNC_ARGUMENTS:
        return (
            "annotate the second parameter as AsyncSession or AsyncUnitOfWork, and await its calls"
        )
    return None


def _signature_problem(handler: Callable[..., object], *, has_inbox: bool) -> str | None:
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        return "the handler must not be a generator: remove yield"
    if has_inbox and not takes_arguments(handler, 2):
        return "with an inbox, the handler must take two arguments: the event and the session"
    if not has_inbox and not takes_arguments(handler, 1):
        return "the handler must take only the event; pass inbox=True to receive a session too"
    return None


def subscribed_names(subscriptions: Iterable[Subscription]) -> set[str]:
    """Return the names and aliases of the events that have a subscriber."""
    events = [event for one in subscriptions for event in one.event_types]
    return {name for event in events for name in (event.event_type, *event.event_aliases)}


def _in_namespace(
    handler: OnceSubscriber[Any, Any], namespace: str | None
) -> OnceSubscriber[Any, Any]:
    if namespace is None:
        return handler
    name = stored_name(namespace, handler.subscriber)
    if len(name) > MAX_KEY_LENGTH:
        raise SubscriptionError(
            f"subscriber {handler.subscriber!r}: with inbox.namespace, the stored name must have "
            f"at most {MAX_KEY_LENGTH} characters, got {len(name)}"
        )
    return attrs.evolve(handler, subscriber=name)


def _blocking(function: Callable[..., Any], context: HandlerContext) -> Callable[..., Any]:
    """Return a function for a thread, which runs an awaitable result on the event loop."""

    def call(*arguments: object) -> object:
        result = function(*arguments)
        return _run_on(context.loop(), result) if inspect.iscoroutine(result) else result

    return call


def _run_on(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a subscriber's coroutine on the loop, with the effects of a call in this thread.

    The context variables that it sets are set here too, for a commit that follows. Its exception
    is raised here and not in its task, where ``SystemExit`` would stop the loop.
    """

    async def run() -> tuple[Any, Exception | None, contextvars.Context]:
        try:
            return await coroutine, None, contextvars.copy_context()
        except BaseException as error:
            if is_from_signal(error):
                raise
            return None, as_failure(error), contextvars.Context()

    result, failure, variables = call_on(loop, run())
    if failure is not None:
        raise failure
    for variable, value in variables.items():
        variable.set(value)
    return typing.cast("T", result)


def _as_async(
    work: Session | SqlAlchemyUnitOfWork, engine: AsyncEngine | None
) -> AsyncSession | AsyncUnitOfWork:
    inner = work if isinstance(work, Session) else work.session
    existing: Any = lambda **_: inner  # noqa: E731
    session = AsyncSession(engine, sync_session_class=existing)
    return session if isinstance(work, Session) else AsyncUnitOfWork(session, work=work)
