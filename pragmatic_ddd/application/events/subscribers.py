"""The subscribers of an event manager, and the dependencies between them."""

import graphlib
from collections.abc import Callable, Iterable, Sequence

import attrs

from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.serialization import IEventSerializer, IEventTypeCatalogue
from pragmatic_ddd.ports.subscribers import Delivery, Subscriber


@attrs.define
class SubscriberOrderManager:
    """The acyclic dependency graph of one event's subscribers.

    A subscriber may depend on one that is registered later.

    Attributes:
        event_type: The event's stable name, used in errors.
    """

    event_type: str
    _predecessors: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)

    def add(self, code: str, depends_on: Iterable[str]) -> None:
        """Add a subscriber.

        Raises:
            SubscriptionError: The code is already used, or the dependencies would form a cycle.
                Nothing was added.
        """
        if code in self._predecessors:
            raise SubscriptionError(
                f"{self.event_type} already has a subscriber {code!r}: choose another name or, if "
                "you have run its declaration again, create a new Router and application"
            )
        predecessors = tuple(dict.fromkeys(depends_on))
        try:
            graphlib.TopologicalSorter({code: predecessors, **self._predecessors}).prepare()
        except graphlib.CycleError as error:
            raise SubscriptionError(
                f"subscribers of {self.event_type} have a dependency cycle: "
                f"{' after '.join(reversed(error.args[1]))}"
            ) from None
        self._predecessors[code] = predecessors

    def predecessors(self, code: str) -> tuple[str, ...]:
        """Return the codes that must have succeeded before this one is called."""
        return self._predecessors[code]

    def roots(self) -> list[str]:
        """Return the codes without dependencies, in order of registration."""
        return [code for code, before in self._predecessors.items() if not before]

    def successors(self, code: str) -> list[str]:
        """Return the codes that depend on this one directly, in order of registration."""
        return [after for after, before in self._predecessors.items() if code in before]

    def followers(self, code: str) -> set[str]:
        """Return the codes that depend on this one, directly or through others."""
        found: set[str] = set()
        waiting = [code]
        while waiting:
            for after in self.successors(waiting.pop()):
                if after not in found:
                    found.add(after)
                    waiting.append(after)
        return found

    def edges(self) -> list[tuple[str, str]]:
        """Return the pairs (predecessor, successor)."""
        return [(first, then) for then, before in self._predecessors.items() for first in before]

    def missing(self) -> list[tuple[str, str]]:
        """Return the edges whose predecessor was never added: their successors cannot run."""
        return [edge for edge in self.edges() if edge[0] not in self._predecessors]


@attrs.define
class SubscriberRegistry:
    """The subscribers of each event type, in registration order. Codes are unique per event type.

    Register subscribers from one thread at startup. After ``close`` the registry is read-only.

    Attributes:
        names: Maps the name and each alias of a subscribed event to its name.
    """

    names: dict[str, str] = attrs.field(factory=dict, init=False)
    _subscribers: dict[str, dict[str, Subscriber]] = attrs.field(factory=dict, init=False)
    _orders: dict[str, SubscriberOrderManager] = attrs.field(factory=dict, init=False)
    _is_closed: bool = attrs.field(default=False, init=False)

    def register_subscriber[EventT: DomainEvent](
        self,
        code: str,
        event_type: type[EventT],
        handler: Callable[[EventT], None],
        *,
        condition: Callable[[EventT], bool] | None = None,
        depends_on: Sequence[str] = (),
        delivery: Delivery = Delivery.IMMEDIATE,
    ) -> None:
        """Register a handler; see ``ISubscriberRegistry``.

        Raises:
            SubscriptionError: The code is taken, the dependencies have a cycle, the event has
                no name, the handler or the condition is not synchronous, or the registry is
                closed; nothing was registered.
        """
        self._check(code, event_type, handler, depends_on)
        _check_functions(code, handler, condition)
        subscriber = Subscriber(
            code=code,
            event_type=event_type.event_type,
            handler=handler,
            condition=condition,
            depends_on=frozenset(depends_on),
            delivery=delivery,
        )
        order = self._orders.get(subscriber.event_type)
        if order is None:
            order = SubscriberOrderManager(subscriber.event_type)
        order.add(code, depends_on)
        self._orders[subscriber.event_type] = order
        self._subscribers.setdefault(subscriber.event_type, {})[code] = subscriber
        for name in (event_type.event_type, *event_type.event_aliases):
            self.names[name] = event_type.event_type

    def refuse_unreadable(self, serializer: IEventSerializer) -> None:
        """Check that the serializer knows every subscribed event type.

        Raises:
            SubscriptionError: An event type is unknown. The registry stays open.
        """
        if not isinstance(serializer, IEventTypeCatalogue):
            return
        unreadable = [
            f"{code!r} of {name}"
            for name, subscribers in self._subscribers.items()
            if not serializer.knows(name)
            for code in subscribers
        ]
        if unreadable:
            raise SubscriptionError(
                f"the serializer cannot read the event of subscriber {'; '.join(unreadable)}: "
                f"register the event class with the serializer's EventTypeRegistry"
            )

    def close(self) -> None:
        """Make the registry read-only. Called when the event manager starts.

        Raises:
            SubscriptionError: A subscriber depends on one that does not exist, so it would
                never be called; the registry stays open.
        """
        missing = [
            f"{then!r} of {event_type} depends on {first!r}"
            for event_type, order in self._orders.items()
            for first, then in order.missing()
        ]
        if missing:
            raise SubscriptionError(f"no such subscriber: {'; '.join(missing)}")
        self._is_closed = True

    def subscribers(self) -> dict[str, tuple[Subscriber, ...]]:
        """Return all subscribers by the stable name of their event."""
        return {name: tuple(found.values()) for name, found in self._subscribers.items()}

    def dependencies(self) -> dict[str, tuple[tuple[str, str], ...]]:
        """Return, by event name, the edges (predecessor's code, successor's code)."""
        return {name: tuple(order.edges()) for name, order in self._orders.items()}

    def of(self, event_type: str) -> dict[str, Subscriber]:
        """Return the subscribers of one event type by code."""
        return dict(self._subscribers.get(event_type, {}))

    def one(self, event_type: str, code: str) -> Subscriber:
        """Return one subscriber.

        Raises:
            SubscriptionError: There is none with that code.
        """
        try:
            return self._subscribers[event_type][code]
        except KeyError:
            raise SubscriptionError(f"{event_type} has no subscriber {code!r}") from None

    def followers(self, event_type: str, code: str) -> set[str]:
        """Return the codes that depend on a subscriber, directly or through others."""
        return self._orders[event_type].followers(code)

    def _check(self, code: object, event_type: object, handler: object, depends_on: object) -> None:
        if self._is_closed:
            raise SubscriptionError(
                f"subscriber {code!r}: the event manager has been started; "
                f"register subscribers before calling start()"
            )
        if not isinstance(code, str) or not code or not code.isprintable():
            raise SubscriptionError(
                f"subscriber code must be a non-empty printable string, got {code!r}"
            )
        if not isinstance(event_type, type) or not issubclass(event_type, DomainEvent):
            raise SubscriptionError(
                f"subscriber {code!r}: expected a DomainEvent subclass, got {event_type!r}"
            )
        if not event_type.event_type:
            raise SubscriptionError(
                f"subscriber {code!r}: {event_type.__qualname__} has no name, so it is never "
                f"raised; subscribe to an event class that is declared with name=..."
            )
        if isinstance(depends_on, str):
            raise SubscriptionError(
                f"subscriber {code!r}: depends_on must be a sequence of codes, got a str; "
                f"use [{depends_on!r}]"
            )
        if not callable(handler):
            raise SubscriptionError(
                f"subscriber {code!r}: handler must be callable, got {handler!r}"
            )


def _check_functions(code: str, handler: object, condition: object) -> None:
    if condition is not None and not callable(condition):
        raise SubscriptionError(
            f"subscriber {code!r}: condition must be a function, got {type(condition).__name__}"
        )
    try:
        # Dispatcher.call reports a generator handler as a failure of that subscriber.
        check_synchronous("handler", handler, allow_generator=True)
        check_synchronous("condition", condition)
    except TypeError as error:
        raise SubscriptionError(f"subscriber {code!r}: {error}") from None
