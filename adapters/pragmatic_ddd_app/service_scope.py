"""The child container in which the services of one handler call are resolved.

punq has no public way to read a registration's scope. To find a singleton that keeps a value of
one call, such as its session, a service is therefore created twice, and the trials are compared.

That check uses a placeholder ``MessageContext`` and no middleware, and does not see global or class
variables. A service that takes the ``punq.Container`` receives the call's child container. It must
not be a singleton, or it would keep the container of the check. What it resolves is checked at the
first use, except for a ``resolve`` with keyword arguments. It should register only with
``instance=``, because punq never frees a child's singletons.
"""

import contextlib
import functools
import gc
import inspect
import operator
import threading
import types
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, Self
from weakref import WeakKeyDictionary

import attrs
import punq
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork

_SINGLETON_PROBLEM = Problem(
    "depends on a singleton that takes a handler's session, unit of work or "
    "MessageContext, which last for one event",
    "register it without a scope",
)
_SHARED_SESSION_FIX = (
    "register it without a scope or an instance; if it only reads, or commits its own writes, give "
    "it a sessionmaker instead"
)
_SHARED_CONTAINER_FIX = (
    "register it without a scope; if it needs no session, create it with your own container, and "
    "register it with instance="
)

_SESSIONS = (Session, AsyncSession, SqlAlchemyUnitOfWork, AsyncUnitOfWork)
_COLLECTIONS = (list, tuple, set, frozenset, dict, deque)
_WRAPPERS = (*_COLLECTIONS, types.MethodType, types.CellType, functools.partial)
# These lead to much of the process, including the sessions of other threads.
_OPAQUE_TYPES = (type, types.ModuleType, punq.Container, *_SESSIONS)
# A mock of unittest only records the sessions that it was called with.
_OPAQUE_PACKAGES = frozenset(
    {"asyncio", "logging", "pragmatic_ddd_app", "sqlalchemy", "threading", "unittest"}
)

CallValues = Mapping[type, Callable[[], object]]
Create = Callable[[punq.Container], object]

_checks: WeakKeyDictionary[punq.Container, SingletonCheck] = WeakKeyDictionary()
_children_with_singletons: list[punq.Container] = []


class ReservedPortError(ConfigurationError):
    """A container was asked for an adapter that only the application creates."""


@attrs.define(eq=False)
class Trial:
    """One creation of a service.

    Attributes:
        service: The result, unless there is an error.
        error: What the creation has raised.
        used: The key and the value, for each time that a value of the call was injected.
    """

    service: object = None
    error: Exception | None = None
    used: list[tuple[type, object]] = attrs.Factory(list)
    _has_ended: bool = False

    @classmethod
    def run(cls, parent: punq.Container, values: CallValues, create: Create) -> Self:
        """Create a service in a child container that records which values it injects."""
        trial = cls()
        recorded = {key: functools.partial(trial._provide, values, key) for key in values}
        child = parent.child()
        add_call_values(child, recorded, None)
        try:
            trial.service = create(child)
        except Exception as error:  # noqa: BLE001  # a singleton may have been created before it
            trial.error = error
        trial._has_ended = True
        return trial

    def _provide(self, values: CallValues, key: type) -> object:
        value = values[key]()
        if not self._has_ended:  # a singleton may keep the container, and use it for every event
            self.used.append((key, value))
        return value


@attrs.define(eq=False)
class SingletonCheck:
    """Finds the services of one container that would keep the values of a call. Thread-safe.

    It remembers its findings, because a singleton is created only once.

    Attributes:
        passed: The services that need no further check.
        rejected: The services that depend on such a singleton, or on any shared object that keeps
            a session, and why.
    """

    passed: set[Hashable] = attrs.Factory(set)
    rejected: dict[Hashable, Problem] = attrs.Factory(dict)
    _kept_values: list[object] = attrs.Factory(list)
    _lock: contextlib.AbstractContextManager[object] = attrs.Factory(threading.RLock)

    @staticmethod
    def of(container: punq.Container) -> SingletonCheck:
        """Return the check that all handlers of a container share."""
        return _checks.get(container) or _checks.setdefault(container, SingletonCheck())

    def run(
        self, service: Hashable, parent: punq.Container, values: CallValues, create: Create
    ) -> Trial | Problem:
        """Return a trial of the service, or the problem for which it is rejected."""
        with self._lock:
            if service in self.rejected:
                return self.rejected[service]
            first = Trial.run(parent, values, create)
            second = Trial.run(parent, values, create)
            for trial in (first, second):
                if inspect.iscoroutine(trial.service) and first.service is not second.service:
                    trial.service.close()  # Python would warn that it was never awaited
            if second.error is not None and first.error is None:
                return second  # an incomplete trial cannot be compared with a complete one
            if (
                len(first.used) > len(second.used)
                or _keeps_transient_service(first, second)
                or _holders(second.service, self._kept_values)
            ):
                self.rejected[service] = _SINGLETON_PROBLEM
                self._kept_values += [value for _, value in first.used]
                return _SINGLETON_PROBLEM
            if second.error is None:
                if problem := _sharing_problem(first, second, values):
                    self.rejected[service] = problem
                    return problem
                self.passed.add(service)
            return second


def add_call_values(
    child: punq.Container, values: CallValues, check: SingletonCheck | None
) -> None:
    """Register the values of one call, and the container that its services can ask for."""
    for key, provide in values.items():
        child.register(key, factory=provide, cache=False)  # a trial counts every injection
    _InjectedContainer(child, values, check).register_itself()


class _InjectedContainer(punq.Container):
    """Wraps a call's container for a service, and checks what is resolved after the startup.

    punq caches a child's singletons and instances in its parent permanently, by the ``id`` of their
    registration. That leaks them, and returns a wrong object once Python reuses the ``id``.
    """

    def __init__(
        self, child: punq.Container, values: CallValues, check: SingletonCheck | None
    ) -> None:
        self._child = child
        self._values = values
        self._check = check

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_child"), name)

    def register_itself(self) -> Self:
        return self.register(punq.Container, instance=self)

    def register(self, service: object, *arguments: Any, **options: Any) -> Self:  # noqa: ANN401
        options.update(zip(("factory", "instance", "scope", "cache"), arguments, strict=False))
        instance = options.get("instance", punq.empty)
        if instance is not punq.empty:
            options = {"factory": lambda: instance}
        elif options.get("scope") is punq.Scope.singleton:
            _children_with_singletons.append(self._child)  # keeps the registration's id in use
            self._check = None  # this singleton serves one call, so it may take the session
        self._child.register(service, **options)
        return self

    def resolve(self, service_key: Any, **arguments: Any) -> Any:  # noqa: ANN401
        return self._create("resolve", service_key, arguments)

    def resolve_all(self, service: Any, **arguments: Any) -> Any:  # noqa: ANN401
        return self._create("resolve_all", service, arguments)

    def instantiate(self, service_key: Any, **arguments: Any) -> Any:  # noqa: ANN401
        return self._create("instantiate", service_key, arguments)

    def child(self) -> Self:
        return type(self)(self._child.child(), self._values, self._check).register_itself()

    def _create(self, method: str, service: Hashable, arguments: Mapping[str, object]) -> object:
        create = operator.methodcaller(method, service, **arguments)
        request = (method, service)
        # A trial could use up an argument, such as an iterator.
        if self._check is not None and not arguments and request not in self._check.passed:
            trial = self._check.run(request, self._child, self._values, create)
            if isinstance(trial, Problem):
                name = getattr(service, "__qualname__", service)
                raise SubscriptionError(f"service {name} {trial}")
            if trial.error is not None:
                raise trial.error
        return create(self._child)


def _keeps_transient_service(first: Trial, second: Trial) -> bool:
    """Return whether the second trial has both a new and an old instance of a value's holder.

    punq creates a transient service once for a whole resolution. If a singleton shares it with
    another service, both trials therefore inject the values equally often.
    """
    values = [value for _, value in (*first.used, *second.used)]
    old_ids = {id(holder) for holder in _holders(first.service, values)}
    holders = _holders(second.service, values)
    old_classes = {type(holder) for holder in holders if id(holder) in old_ids}
    return any(type(holder) in old_classes for holder in holders if id(holder) not in old_ids)


def _sharing_problem(first: Trial, second: Trial, values: CallValues) -> Problem | None:
    """Describe an object of both trials that keeps a session, or a container that provides one."""
    old = _reachable(first.service)
    provided = [provide() for provide in values.values()]
    # Both trials have the same session, so what is cached on it only appears to be shared.
    of_call = _reachable([*provided, *map(_attribute_values, provided)])
    for key, holder in _reachable(second.service).items():
        for reference in _references(holder) if key in old and key not in of_call else ():
            # The caller of a command may have created the service with the session that it joins.
            if issubclass(type(reference), _SESSIONS) and id(reference) not in of_call:
                kind, fix = "a session", _SHARED_SESSION_FIX
            elif type(reference) is _InjectedContainer:
                kind, fix = "the punq.Container", _SHARED_CONTAINER_FIX
            else:
                continue
            return Problem(
                f"shares one {type(holder).__qualname__} among all events, which keeps {kind}, so "
                "no handler would commit its writes",
                fix,
            )
    return None


def _holders(service: object, values: Iterable[object]) -> list[object]:
    """Return the objects within a service that have one of the values as an attribute."""
    value_ids = set(map(id, values))
    if not value_ids:
        return []
    return [
        candidate
        for key, candidate in _reachable(service).items()
        if key not in value_ids and not value_ids.isdisjoint(map(id, _attribute_values(candidate)))
    ]


def _reachable(service: object) -> dict[int, object]:
    """Return a service and all that it refers to, by ``id``."""
    found: dict[int, object] = {}
    pending = [service]
    while pending:
        candidate = pending.pop()
        if id(candidate) not in found:
            found[id(candidate)] = candidate
            pending += _references(candidate)
    return found


def _references(instance: object) -> Iterable[object]:
    """Return an object's attributes, a collection's contents, or what a callable is bound to."""
    cls = type(instance)  # isinstance would evaluate a proxy
    if issubclass(cls, _OPAQUE_TYPES) or str(cls.__module__).partition(".")[0] in _OPAQUE_PACKAGES:
        return ()
    if type(instance) is types.FunctionType:
        return instance.__closure__ or ()
    read = gc.get_referents if issubclass(cls, _WRAPPERS) else _attribute_values
    return filter(gc.is_tracked, read(instance))  # omits strings and numbers


def _attribute_values(instance: object) -> list[object]:
    """Return the values of ``__dict__`` and the slots, without evaluating properties."""
    try:
        state = object.__getstate__(instance)
    except Exception:  # noqa: BLE001  # a proxy may raise anything outside its context
        return []
    groups = state if isinstance(state, tuple) else (state,)
    return [value for group in groups if isinstance(group, dict) for value in list(group.values())]
