"""Aggregate roots: the entities that guard a boundary of consistency and raise events.

    class Order(AggregateRoot, name="shop.order"):
        total: Money
        paid: bool = False

        def pay(self) -> None:
            self.paid = True
            self.collect_event(OrderPaid(aggregate_id=self.id, total=self.total))

Plain classes, classes that SQLAlchemy maps imperatively, and declarative ones all work; an
instance that an ORM loaded without calling ``__init__`` collects events like any other.

Business methods collect events, record operations and note broken rules. What is left of that is
the business of whoever stores the aggregate: see ``pragmatic_ddd.domain.aggregate``.

What an aggregate holds for as long as a unit of work lasts, for those who store it.

Units of work, sessions and repositories use it; business methods and their callers have no need
to. Events are in ``AggregateRoot.triggered_events``.
"""

import copy
from collections.abc import Callable
from typing import Any, ClassVar

import attrs

from pragmatic_ddd.domain.broken_rules import BrokenRule, MessageCode
from pragmatic_ddd.domain.callables import check_synchronous, synchronous_result
from pragmatic_ddd.domain.entity import Entity, id_of, is_identified_by
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.names import checked_name
from pragmatic_ddd.domain.operations import (
    EntityOperation,
    OperationRegistry,
    TriggeredOperations,
    caused_event,
    checked_operation,
    checked_registry,
)
from pragmatic_ddd.errors import ForeignEventError

EventFactory = Callable[[], DomainEvent]
EventsMark = tuple[DomainEvent | EventFactory, ...]


@attrs.define(eq=False)
class TriggeredEvents:
    """Raised events in the order in which they were raised, ready ones and deferred ones.

    A deferred event is a factory: it is called once, when the events are drained, because
    what it needs (an id that the database gives) does not exist before.
    """

    _items: list[DomainEvent | EventFactory] = attrs.field(factory=list, init=False)

    def __len__(self) -> int:
        return len(self._items)

    def __copy__(self) -> "TriggeredEvents":
        copied = TriggeredEvents()
        copied.reset(self.mark())
        return copied

    def add(self, event: DomainEvent) -> None:
        """Append an event."""
        self._items.append(event)

    def add_later(self, factory: EventFactory) -> None:
        """Append an event that is built when the events are drained."""
        self._items.append(factory)

    def snapshot(self) -> tuple[DomainEvent, ...]:
        """Return the events that are ready, without the deferred ones; nothing is removed."""
        return tuple(item for item in self._items if isinstance(item, DomainEvent))

    def drain(self) -> list[DomainEvent]:
        """Remove and return all events; deferred ones are built now.

        Raises:
            Exception: Whatever a factory raises; then every event is still here.
        """
        drained = [item if isinstance(item, DomainEvent) else item() for item in self._items]
        self._items.clear()
        return drained

    def remove(self, event_type: type[DomainEvent]) -> int:
        """Remove the ready events of that class and its subclasses; return how many."""
        before = len(self._items)
        self._items = [item for item in self._items if not isinstance(item, event_type)]
        return before - len(self._items)

    def mark(self) -> EventsMark:
        """Return what to ``reset`` to if the transaction that drains the events fails."""
        return tuple(self._items)

    def reset(self, mark: EventsMark) -> None:
        """Go back to a mark: the events of a transaction that did not happen are raised again."""
        self._items = list(mark)

    def drop_first(self, count: int) -> None:
        """Drop the first ``count`` events: they are stored."""
        del self._items[:count]

    def cut_back(self, count: int) -> None:
        """Keep the first ``count`` events: what was raised after them never happened."""
        del self._items[count:]


# Under which names an instance holds what lasts as long as a unit of work.
EVENTS = "_triggered_events"
OPERATIONS = "_triggered_operations"
BROKEN_RULES = "_broken_rules"
OBSERVER = "_collection_observer"


class AggregateRoot(Entity):
    """An entity that other objects hold by id only, and that is stored as one.

    Business methods call ``collect_event``, ``collect_event_later``, ``record_operation`` and
    ``add_broken_rule``; rules and tests read ``triggered_events``, ``triggered_operations`` and
    ``broken_rules``. ``mark_new`` is for copies, ``trigger_data_sync_hook`` to be overridden, and
    ``clear_work_unit_state`` for repositories of your own.

    Class keywords:
        name: Stable name, such as ``shop.order``; subclasses inherit it.
        operations: The registry of its operations; subclasses inherit it. With one, an operation
            that it does not list is refused, and so is an event without a cause.

    Attributes:
        version: Number of the last stored change, from 1; 0 while it is new. Repositories and
            the ORM raise it; your code does not.
    """

    aggregate_name: ClassVar[str] = ""
    operation_registry: ClassVar[type[OperationRegistry] | None] = None

    version: int = 0

    def __init_subclass__(
        cls, *, name: str | None = None, operations: type[OperationRegistry] | None = None
    ) -> None:
        if name is not None:
            cls.aggregate_name = checked_name(name, cls.__qualname__)
        if operations is not None:
            cls.operation_registry = checked_registry(operations, cls.__qualname__)
        check_synchronous(f"{cls.__qualname__}.trigger_data_sync_hook", cls.trigger_data_sync_hook)
        super().__init_subclass__()

    def __getstate__(self) -> Any:  # noqa: ANN401  # a dict, or a pair if a subclass has slots
        """Give a copy its own pending events, operations and broken rules."""
        state: Any = super().__getstate__() or {}
        match state:
            case dict():
                fields, slots = state, None
            case (dict(), dict()):
                fields, slots = state
            case _:  # a mixin's own format
                return state
        fields = dict(fields)
        fields.pop(OBSERVER, None)  # the copy is not in the session of the original
        for name in fields.keys() & {EVENTS, OPERATIONS, BROKEN_RULES}:
            fields[name] = copy.copy(fields[name])
        return fields if slots is None else (fields, slots)

    @property
    def is_new(self) -> bool:
        """Whether it has never been stored."""
        # One that was loaded by an ORM which maps no version has no such attribute.
        return not getattr(self, "version", True)

    @property
    def old_version(self) -> int:
        """The version that it was loaded or last stored with; 0 while it is new."""
        return getattr(self, "version", None) or 0

    @property
    def new_version(self) -> int:
        """The version that its next change is stored with, and that its events are stamped with.

        0 for one that was loaded by an ORM which maps no version.
        """
        return self.old_version + 1 if hasattr(self, "version") else 0

    def mark_new(self) -> None:
        """Have it stored as a new one: a copy under another id, not what a session has loaded."""
        self.version = 0

    @property
    def broken_rules(self) -> tuple[BrokenRule, ...]:
        """The rules that its business methods have found broken, in order.

        Units of work and SQLAlchemy sessions with the outbox attached refuse to commit it.
        """
        found: list[BrokenRule] = self.__dict__.get(BROKEN_RULES, [])
        return tuple(found)

    def add_broken_rule(self, message: MessageCode, **parameters: object) -> None:
        """Note a broken rule and go on, where raising would hide the ones after it.

        Raises:
            TypeError: It is no message, or has other parameters.
        """
        broken = BrokenRule(message, parameters)
        self._before_collecting()
        self.__dict__.setdefault(BROKEN_RULES, []).append(broken)

    @property
    def triggered_operations(self) -> TriggeredOperations:
        """The operations recorded since it was last stored, or its events were dropped."""
        operations: TriggeredOperations | None = self.__dict__.get(OPERATIONS)
        if operations is None:
            operations = self.__dict__[OPERATIONS] = TriggeredOperations()
        return operations

    def record_operation(self, operation: EntityOperation | str) -> None:
        """Note which business operation it goes through: the cause of the events after it.

        Raises:
            OperationError: It is not in the registry of the class; nothing was recorded.
            TypeError: It is neither an operation nor the code of one.
        """
        code = self._checked_operation(operation)
        self._before_collecting()
        self.triggered_operations.add(code)

    @property
    def triggered_events(self) -> TriggeredEvents:
        """The events raised since the last time that they were stored or dropped."""
        # Made here, not in __init__, which an ORM does not call when it loads an instance.
        events: TriggeredEvents | None = self.__dict__.get(EVENTS)
        if events is None:
            events = self.__dict__[EVENTS] = TriggeredEvents()
        return events

    def collect_event(
        self, event: DomainEvent, *, operation: EntityOperation | str | None = None
    ) -> None:
        """Raise an event: it is stored with the aggregate's next change, or with neither.

        Args:
            event: A fact about this aggregate. Its mutable values are copied, so changing them
                afterwards does not change what is stored.
            operation: The business operation that caused it. Where it is not named, the event's
                own stands, and where that has none, the one recorded last.

        Raises:
            ForeignEventError: The event carries another id; nothing was collected.
            OperationError: The class has a registry of operations, and the cause is not in it,
                or there is none; nothing was collected.
            TypeError: It is no event, or the aggregate's class has no name.
        """
        self._check(event)
        recorded = self._last_operation
        if operation is not None or recorded is not None or self.operation_registry is not None:
            event = self._caused(event, operation, recorded)
        self._before_collecting()
        self.triggered_events.add(snapshot_of(event))

    def collect_event_later(
        self, factory: EventFactory, *, operation: EntityOperation | str | None = None
    ) -> None:
        """Raise an event that is built when it is stored, once the database has given ids.

        Args:
            factory: Called once, without arguments, in the storing transaction.
            operation: As for ``collect_event``; what was recorded last is taken now, not then.

        Raises:
            OperationError: The named operation is not in the registry of the class. A cause that
                is missing shows when the event is built.
            TypeError: The aggregate's class has no name, or the factory is not synchronous.
        """
        recorded = self._last_operation

        def build() -> DomainEvent:
            event = synchronous_result("event factory", factory())
            self._check(event)
            return snapshot_of(self._caused(event, operation, recorded))

        check_synchronous("event factory", factory)
        self._check_name()
        if operation is not None:
            self._checked_operation(operation)
        self._before_collecting()
        self.triggered_events.add_later(build)

    def trigger_data_sync_hook(self) -> None:
        """Bring derived fields up to date; called just before the aggregate is written.

        Does nothing: override it for totals, counters and copies that must agree with the rest.
        Repositories and SQLAlchemy sessions with the outbox attached call it. It may be called
        more often than the aggregate is written, and when ``version`` is raised already.
        """

    def clear_work_unit_state(self) -> None:
        """Forget events, operations and broken rules: the unit of work is over.

        What has stored the aggregate calls it. Events that are not stored are gone.
        """
        self.triggered_events.cut_back(0)
        self.__dict__.pop(OPERATIONS, None)
        self.__dict__.pop(BROKEN_RULES, None)

    def __repr__(self) -> str:
        return f"{Entity.__repr__(self)[:-1]}, version={getattr(self, 'version', None)!r})"

    def _before_collecting(self) -> None:
        observer: Callable[[AggregateRoot], None] | None = getattr(self, OBSERVER, None)
        if observer is not None:
            observer(self)

    @property
    def _last_operation(self) -> str | None:
        operations: TriggeredOperations | None = self.__dict__.get(OPERATIONS)
        return None if operations is None else operations.last

    def _caused(
        self, event: DomainEvent, named: EntityOperation | str | None, recorded: str | None
    ) -> DomainEvent:
        registry, name = self.operation_registry, self.aggregate_name
        return caused_event(event, registry, name, named=named, recorded=recorded)

    def _checked_operation(self, operation: EntityOperation | str) -> str:
        return checked_operation(operation, self.operation_registry, self.aggregate_name)

    def _check(self, event: DomainEvent) -> None:
        self._check_name()
        if not isinstance(event, DomainEvent):
            raise TypeError(f"{self.aggregate_name} can only collect a DomainEvent, got {event!r}")
        if not is_identified_by(self, event.aggregate_id):
            raise ForeignEventError(
                self.aggregate_name, id_of(self), event.event_type, event.aggregate_id
            )

    def _check_name(self) -> None:
        if not self.aggregate_name:
            cls = type(self).__name__
            raise TypeError(
                f"{cls} has no name, so it cannot raise events: "
                f'declare it as class {cls}(AggregateRoot, name="...")'
            )


# Attributes of an instance that are none of its state.
WORK_UNIT_STATE = frozenset({EVENTS, OPERATIONS, BROKEN_RULES, OBSERVER})

CollectionObserver = Callable[[AggregateRoot], None]


def has_collected(aggregate: AggregateRoot) -> bool:
    """Say whether it holds events, operations or broken rules of a change not yet stored."""
    held = vars(aggregate)
    events: TriggeredEvents | None = held.get(EVENTS)
    operations: TriggeredOperations | None = held.get(OPERATIONS)
    return bool(events) or bool(operations) or BROKEN_RULES in held


def observe_collection(aggregate: AggregateRoot, observer: CollectionObserver | None) -> None:
    """Have ``observer`` called before an event, an operation or a broken rule is noted.

    A session keeps the aggregate alive from then on, and remembers how many events it had, so
    that a savepoint can take back what was raised inside it. ``None`` ends that.
    """
    vars(aggregate)[OBSERVER] = observer


def observe_by_default(observer: CollectionObserver) -> None:
    """Use ``observer`` for every aggregate that was not passed to ``observe_collection``."""
    setattr(AggregateRoot, OBSERVER, staticmethod(observer))


def pull_broken_rules(aggregate: AggregateRoot) -> tuple[BrokenRule, ...]:
    """Return the broken rules and forget them: who checks the aggregate deals with them."""
    found: list[BrokenRule] = vars(aggregate).pop(BROKEN_RULES, [])
    return tuple(found)


def forget_operations(aggregate: AggregateRoot) -> None:
    """Forget the recorded operations: what they were part of is stored, or given up."""
    vars(aggregate).pop(OPERATIONS, None)
