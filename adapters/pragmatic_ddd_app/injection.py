"""Finds what a handler's parameters ask for, and provides it for each call."""

import enum
import functools
import inspect
import logging
import threading
import types
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import attrs
import punq
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd.application.message_context import MessageContext
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports import IBroadcastMessenger, IUnitOfWork
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork

_logger = logging.getLogger(__name__)

_SYNC_TYPES = (Session, IUnitOfWork, SqlAlchemyUnitOfWork)
_ASYNC_TYPES = (AsyncSession, AsyncUnitOfWork)
_UNITS_OF_WORK = (IUnitOfWork, SqlAlchemyUnitOfWork, AsyncUnitOfWork)
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_NO_SERVICES = punq.Container()

# Services whose singleton has kept the values of a trial. A later trial could not detect that.
_captured: "WeakKeyDictionary[Any, set[object]]" = WeakKeyDictionary()


class Source(enum.Enum):
    """Where an argument comes from."""

    SESSION = enum.auto()
    UNIT_OF_WORK = enum.auto()
    CUSTOM_INBOX = enum.auto()
    CONTEXT = enum.auto()
    CONTAINER = enum.auto()


@attrs.frozen
class Parameter:
    """A parameter after the event that receives an argument."""

    name: str
    annotation: Any
    source: Source
    is_keyword: bool = False

    @property
    def is_transactional(self) -> bool:
        """Whether it receives the handler's session or unit of work."""
        return self.source in (Source.SESSION, Source.UNIT_OF_WORK)

    def is_sync(self, *, subclasses: bool) -> bool:
        """Return whether it is annotated as a synchronous session or unit of work."""
        is_subclass = subclasses and _is_subclass(self.annotation, Session)
        return is_subclass or self.annotation in _SYNC_TYPES

    @property
    def is_async(self) -> bool:
        """Whether it is annotated as an asynchronous session or unit of work."""
        return _is_subclass(self.annotation, _ASYNC_TYPES)


def parameters_of(
    subscriber: str, handler: Callable[..., object], inbox: object
) -> list[Parameter]:
    """Return the inbox's parameter, if any, and the other ones that have no default.

    Raises:
        SubscriptionError: A parameter's annotation is missing or cannot be evaluated.
    """
    declared = list(inspect.signature(handler).parameters.values())
    found = []
    if inbox:
        annotation = annotation_of(handler, 1)
        source = Source.UNIT_OF_WORK if annotation in _UNITS_OF_WORK else Source.SESSION
        is_custom = not isinstance(inbox, bool | str)
        if annotation is MessageContext:
            raise SubscriptionError(
                f"subscriber {subscriber!r}: with an inbox, the second parameter receives the "
                "session: move MessageContext after it"
            )
        name = declared[min(1, len(declared) - 1)].name  # it may be *args
        found.append(Parameter(name, annotation, Source.CUSTOM_INBOX if is_custom else source))
    for position, one in enumerate(declared):
        is_keyword = one.kind is one.KEYWORD_ONLY
        if not is_keyword and (one.kind not in _POSITIONAL or position <= bool(inbox)):
            continue
        if one.default is not one.empty:
            _warn_of_depends(subscriber, one)
            continue
        annotation = annotation_of(handler, position)
        if problem := _annotation_problem(annotation):
            raise SubscriptionError(f"subscriber {subscriber!r}: parameter {one.name!r} {problem}")
        found.append(Parameter(one.name, annotation, _source_of(annotation), is_keyword))
    return found


def annotation_of(
    handler: Callable[..., object], position: int, classes: Sequence[type] = ()
) -> object:
    """Return one parameter's annotation. The others may name types that are not imported."""
    parameters = list(inspect.signature(handler).parameters.values())
    if position >= len(parameters):
        return inspect.Parameter.empty
    holder = types.SimpleNamespace(__annotations__={"it": parameters[position].annotation})
    function = inspect.unwrap(getattr(handler, "func", handler))
    if not inspect.isroutine(function):
        function = type(function).__call__
    # The classes resolve names that are local to an application factory.
    known = (*_SYNC_TYPES, *_ASYNC_TYPES, MessageContext, IBroadcastMessenger, *classes)
    names = {one.__name__: one for one in known} | getattr(function, "__globals__", {})
    try:
        return typing.get_type_hints(holder, names)["it"]
    except (NameError, AttributeError, SyntaxError, TypeError):
        return parameters[position].annotation


@attrs.frozen(kw_only=True)
class Injector:
    """Calls one handler with its arguments.

    Attributes:
        subscriber: The subscriber's name.
        handler: The function.
        parameters: Its parameters after the event.
        container: Provides the services.
        messenger: Returns the ``IBroadcastMessenger``, unless the container has one.
    """

    subscriber: str
    handler: Callable[..., Any]
    parameters: Sequence[Parameter]
    container: punq.Container | None
    messenger: Callable[[], IBroadcastMessenger]
    _unchecked: set[str] = attrs.field(factory=set, init=False)  # no trial has succeeded yet
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def call(self, first: DomainEvent | list[DomainEvent], values: Mapping[Source, object]) -> Any:  # noqa: ANN401
        """Call the handler. ``values`` has what its transaction or its inbox provides."""
        event = first[0] if isinstance(first, list) else first  # a batch has one context
        arguments: list[object] = []
        keywords: dict[str, object] = {}
        scope = None
        for one in self.parameters:
            if one.source is Source.CONTAINER:
                if one.name in self._unchecked:
                    with self._lock:
                        self._check(one, event, values)
                scope = scope or self._scope(event, values, lambda _: None)
                value = scope.resolve(one.annotation)
            elif one.source is Source.CONTEXT:
                value = MessageContext.of(event, self.subscriber)
            else:
                value = values[one.source]
            if one.is_keyword:
                keywords[one.name] = value
            else:
                arguments.append(value)
        return self.handler(first, *arguments, **keywords)

    def sources(self, event: DomainEvent, values: Mapping[Source, object]) -> set[Source]:
        """Create each service as a trial, and return the sources that the handler depends on.

        Raises:
            SubscriptionError: A service is missing, or a singleton would keep a handler's values.
        """
        found = {one.source for one in self.parameters}
        for one in self.parameters:
            if one.source is Source.CONTAINER:
                found.update(self._check(one, event, values))
        return found

    def _check(
        self, parameter: Parameter, event: DomainEvent, values: Mapping[Source, object]
    ) -> Iterable[Source]:
        """Return the sources that a service may use. A singleton uses them only the first time."""
        first = self._try(parameter, event, values)
        second = None if first is None else self._try(parameter, event, values)
        if first is None or second is None:
            self._unchecked.add(parameter.name)
            return values.keys()
        captured = _captured.setdefault(self.container or _NO_SERVICES, set())
        if len(first) > len(second) or parameter.annotation in captured:
            captured.add(parameter.annotation)
            raise self._error(
                parameter,
                "depends on a singleton that takes a handler's session, unit of work or "
                "MessageContext, which last for one event: register it without a scope",
            )
        self._unchecked.discard(parameter.name)
        return first

    def _try(
        self, parameter: Parameter, event: DomainEvent, values: Mapping[Source, object]
    ) -> list[Source] | None:
        """Return the sources that a service has used, or ``None`` if it could not be created."""
        name = getattr(parameter.annotation, "__qualname__", parameter.annotation)
        if self.container is None and parameter.annotation is not IBroadcastMessenger:
            advice = f"register {name} in a punq.Container, and pass Application(container=...)"
            raise self._error(parameter, f"needs a container: {advice}")
        used: list[Source] = []
        try:
            self._scope(event, values, used.append).resolve(parameter.annotation)
        except punq.MissingDependencyError as error:
            advice = "add what is missing with container.register(...)"
            if Source.SESSION not in values:
                advice += (
                    "; a session needs a def with an Engine or an async def with an AsyncEngine"
                )
            elif "AggregateT" in str(error):
                advice = "give the repository an __init__ that takes only the session"
            elif isinstance(values[Source.SESSION], AsyncSession) and ".Session" in str(error):
                advice = "with an AsyncEngine, a service must take an AsyncSession"
            elif "Session" in str(error):  # a registered one would not join the transaction
                advice += ", but for a session class, pass its factory as Application(sessions=...)"
            raise self._error(parameter, f"cannot be resolved: {error}; {advice}") from error
        except TypeError as error:
            advice = "punq passes only the annotated parameters of a class, and none to a function"
            raise self._error(parameter, f"cannot be resolved: {error}; {advice}") from error
        except Exception as error:  # noqa: BLE001  # it may need a real message or its middleware
            _logger.warning(
                "subscriber %r: %s could not be created, so the next message checks it: %s",
                *(self.subscriber, name, type(error).__name__),
            )
            return None
        return used

    def _scope(
        self, event: DomainEvent, values: Mapping[Source, object], on_use: Callable[[Source], None]
    ) -> punq.Container:
        """Return a container that also has the session, unit of work and context of one call."""

        def provide(source: Source) -> object:
            on_use(source)
            return values.get(source) or MessageContext.of(event, self.subscriber)

        scope = (self.container or _NO_SERVICES).child()
        scope.register(IBroadcastMessenger, factory=self._messenger)
        keys: dict[type, Source] = {MessageContext: Source.CONTEXT}
        for base in type(values.get(Source.SESSION)).__mro__:
            if issubclass(base, Session | AsyncSession):
                keys[base] = Source.SESSION
        if (work := values.get(Source.UNIT_OF_WORK)) is not None:
            keys[type(work)] = Source.UNIT_OF_WORK
            if not isinstance(work, AsyncUnitOfWork):
                keys[IUnitOfWork] = Source.UNIT_OF_WORK
        for key, source in keys.items():
            scope.register(key, factory=functools.partial(provide, source))
        return scope

    def _messenger(self) -> IBroadcastMessenger:
        registered = (self.container or _NO_SERVICES).instantiate(_Registered).messenger
        return self.messenger() if registered is None else registered

    def _error(self, parameter: Parameter, problem: str) -> SubscriptionError:
        where = f"subscriber {self.subscriber!r}: parameter {parameter.name!r}"
        return SubscriptionError(f"{where} {problem}")


class _Registered:
    """Receives a container's messenger. Without a registration, punq passes the default."""

    def __init__(self, messenger: IBroadcastMessenger = None) -> None:  # type: ignore[assignment]
        self.messenger: IBroadcastMessenger | None = messenger


def _source_of(annotation: object) -> Source:
    if annotation in _UNITS_OF_WORK:
        return Source.UNIT_OF_WORK
    if _is_subclass(annotation, (Session, AsyncSession)):
        return Source.SESSION
    return Source.CONTEXT if annotation is MessageContext else Source.CONTAINER


def _annotation_problem(annotation: object) -> str | None:
    if annotation is inspect.Parameter.empty:
        return (
            "has no annotation: annotate it as a session, a unit of work, MessageContext or a "
            "class in the container, give it a default, or pass inbox=True"
        )
    if isinstance(annotation, str):
        return (
            f"is annotated as {annotation!r}, which is undefined at run time: import or define it "
            "at the top of the module, outside `if TYPE_CHECKING`"
        )
    return None


def _warn_of_depends(subscriber: str, parameter: inspect.Parameter) -> None:
    kind = type(parameter.default)
    if kind.__module__.startswith("fastapi.") and hasattr(parameter.default, "dependency"):
        _logger.warning(
            "subscriber %r: FastAPI does not resolve parameter %r, which receives the Depends "
            "object itself; remove the default, and register its class in the container",
            subscriber,
            parameter.name,
        )


def _is_subclass(annotation: object, bases: type | tuple[type, ...]) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, bases)
