"""Aggregate roots and the events, operations and broken rules that they collect.

The module-level functions give units of work, sessions and repositories access to this pending
state. Business code does not need them.
"""

import copy
import datetime as dt
import functools
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, ClassVar, cast

import attrs

from pragmatic_ddd._orm import ORM_STATE, is_in_session
from pragmatic_ddd.domain.annotations import annotations_of
from pragmatic_ddd.domain.broken_rules import BrokenRule, MessageCode
from pragmatic_ddd.domain.callables import check_synchronous, synchronous_result
from pragmatic_ddd.domain.entity import Entity, id_of, is_identified_by
from pragmatic_ddd.domain.event_snapshot import snapshot_of
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.hidden_members import warn_of_hidden_members
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.domain.names import checked_name
from pragmatic_ddd.domain.operations import (
    EntityOperation,
    OperationRegistry,
    TriggeredOperations,
    caused_event,
    checked_operation,
    checked_registry,
)
from pragmatic_ddd.domain.scheduling import (
    NEEDS_TIMER_TABLE,
    Cancellation,
    Completion,
    ScheduledEvent,
    TimerRequest,
)
from pragmatic_ddd.errors import ForeignEventError, UnitOfWorkError, VersionMismatchError

# Keys in an aggregate's __dict__. Encoders such as FastAPI's skip those that start with "_sa".
_PENDING = "_sa_pragmatic_ddd"
_OBSERVER = "_sa_pragmatic_ddd_observer"  # separate, so loading an aggregate allocates nothing
_CLAIM = "_sa_pragmatic_ddd_claim"
_CLAIMED_EVENTS = "_sa_pragmatic_ddd_claimed"
# The keys in an aggregate that an earlier release has pickled.
_PICKLED = ("_triggered_events", "_triggered_operations", "_broken_rules", "_collection_observer")
WORK_UNIT_STATE = frozenset({_PENDING, _OBSERVER, _CLAIM, _CLAIMED_EVENTS, *_PICKLED})

EventFactory = Callable[[], DomainEvent]
PendingItem = DomainEvent | EventFactory | TimerRequest
EventsMark = tuple[PendingItem, ...]

# Called when an aggregate that no session tracks is about to collect. A unit of work sets it.
untracked_observer: "ContextVar[CollectionObserver | None]" = ContextVar("untracked", default=None)


@attrs.define(eq=False)
class TriggeredEvents:
    """An aggregate's pending events, in the order they were raised.

    A deferred event is held as a factory and built once, when the events are drained, because it
    needs a value that does not exist earlier, such as a database-generated id.

    Changes to timers are held in the same sequence, and count toward its length.
    """

    _items: list[PendingItem] = attrs.field(factory=list, init=False)

    def __len__(self) -> int:
        return len(self._items)

    def __copy__(self) -> "TriggeredEvents":
        copied = TriggeredEvents()
        copied.reset(self.mark())
        return copied

    def add(self, event: PendingItem) -> None:
        """Append an event, or a change to a timer."""
        self._items.append(event)

    def add_later(self, factory: EventFactory) -> None:
        """Append an event that is built when the events are drained."""
        self._items.append(factory)

    def snapshot(self) -> tuple[DomainEvent, ...]:
        """Return the pending events, excluding deferred ones, without removing them."""
        return tuple(item for item in self._items if isinstance(item, DomainEvent))

    def scheduled(self) -> dict[str, ScheduledEvent]:
        """Return the timers that the next commit sets, by name. Stored ones are not included."""
        found: dict[str, ScheduledEvent] = {}
        for item in self._items:
            if isinstance(item, ScheduledEvent):
                found[item.name] = item
            elif isinstance(item, Cancellation):
                found.pop(item.name, None)
            elif isinstance(item, Completion):
                found.clear()
        return found

    def cancelled(self) -> set[str]:
        """Return the names of the timers that the next commit cancels by name."""
        names = {item.name for item in self._items if isinstance(item, Cancellation)}
        return names - self.scheduled().keys()

    def drain(self) -> list[DomainEvent]:
        """Remove and return all events; deferred ones are built now.

        Raises:
            Exception: Any exception from a factory. No event is removed in that case.
            UnitOfWorkError: A change to a timer is pending, which the caller could not store.
        """
        drained = []
        for item in self._items:
            if isinstance(item, TimerRequest):
                raise UnitOfWorkError(NEEDS_TIMER_TABLE)
            drained.append(item if isinstance(item, DomainEvent) else item())
        self._items.clear()
        return drained

    def remove(self, event_type: type[DomainEvent]) -> int:
        """Remove non-deferred events of a class and its subclasses, and return their number."""
        before = len(self._items)
        self._items = [item for item in self._items if not isinstance(item, event_type)]
        return before - len(self._items)

    def mark(self) -> EventsMark:
        """Return a checkpoint to pass to ``reset`` if the storing transaction fails."""
        return tuple(self._items)

    def reset(self, mark: EventsMark) -> None:
        """Restore a checkpoint, so the events of a rolled-back transaction are pending again."""
        self._items = list(mark)

    def drop_first(self, count: int) -> None:
        """Remove the first ``count`` events after they have been stored."""
        del self._items[:count]

    def cut_back(self, count: int) -> None:
        """Keep the first ``count`` events and discard the rest."""
        del self._items[count:]

    def _has_completion(self) -> bool:
        """Search only back to the latest timer, which an earlier completion would have rejected."""
        for item in reversed(self._items):
            if isinstance(item, Completion | ScheduledEvent):
                return isinstance(item, Completion)
        return False


@attrs.define(eq=False)
class _Pending:
    """What an aggregate has collected in a unit of work.

    Attributes:
        versions: For an unmapped aggregate, its versions at its first and last pending event.
        is_untracked: Whether no session or unit of work has seen it since it last collected.
        around_hook: If set, it is called instead of the data-sync hook, and must call that.
    """

    default_observer: ClassVar["CollectionObserver | None"] = None
    loaded_version_reader: ClassVar["Callable[[AggregateRoot], object] | None"] = None

    events: TriggeredEvents
    operations: TriggeredOperations | None = None
    broken_rules: tuple[BrokenRule, ...] = ()
    versions: tuple[int, int] = (0, 0)
    is_untracked: bool = False
    around_hook: Callable[[Callable[[], None]], None] | None = None

    def __getstate__(self) -> dict[str, object]:
        return attrs.asdict(self, recurse=False)

    def __setstate__(self, state: dict[str, object]) -> None:
        for field in attrs.fields(_Pending):  # an earlier release has pickled fewer fields
            setattr(self, field.name, state.get(field.name, field.default))


class AggregateRoot(Entity):
    """The root entity of a consistency boundary, stored as a unit and referenced only by id.

    Business methods change the state and raise events::

        class Order(AggregateRoot, name="shop.order"):
            total: Money
            paid: bool = False

            def pay(self) -> None:
                self.paid = True
                self.collect_event(OrderPaid(aggregate_id=self.id, total=self.total))

    Subclasses may be plain classes or be mapped by SQLAlchemy, imperatively or declaratively.
    Instances that an ORM loads without calling ``__init__`` also collect events.

    Business methods call ``collect_event``, ``collect_event_later``, ``record_operation`` and
    ``add_broken_rule``. Rules and tests read ``triggered_events``, ``triggered_operations`` and
    ``broken_rules``.

    The class statement accepts these keywords:

    - ``name``: Stable name, such as ``shop.order``; subclasses inherit it.
    - ``operations``: An ``OperationRegistry``; subclasses inherit it. If set, unregistered
      operations and events without an operation are rejected.

    SQLModel and Flask-SQLAlchemy do not pass these keywords on. Set the class attributes instead.

    Attributes:
        aggregate_name: The ``name`` keyword, as a class attribute.
        operation_registry: The ``operations`` keyword, as a class attribute.
        version: Version of the last stored change, starting at 1, or 0 for a new aggregate.
            Repositories and the ORM increment it; application code must not.
    """

    aggregate_name: ClassVar[str] = ""
    operation_registry: ClassVar[type[OperationRegistry] | None] = None

    if TYPE_CHECKING:
        version: int | Any = 0  # Any lets a mapped class declare it as Mapped[int]
    else:
        version: int = 0

    def __init_subclass__(
        cls,
        *,
        name: str | None = None,
        operations: type[OperationRegistry] | None = None,
        init: bool | None = None,
    ) -> None:
        if name is not None:
            cls.aggregate_name = checked_name(name, cls.__qualname__)
        else:
            _check_name_attribute(cls)
        if operations is None:
            operations = vars(cls).get("operation_registry")
        if operations is not None:
            cls.operation_registry = checked_registry(operations, cls.__qualname__)
        check_synchronous(f"{cls.__qualname__}.trigger_data_sync_hook", cls.trigger_data_sync_hook)
        warn_of_hidden_members(cls, AggregateRoot)
        _intercept_hook(cls)
        if is_pydantic_model(cls):
            _separate_pydantic_copies(cls)
        super().__init_subclass__(init=init)

    def __getstate__(self) -> Any:  # noqa: ANN401  # a dict, or a pair if a subclass has slots
        """Give a copy its own pending state, without the events that a session has flushed."""
        state: Any = super().__getstate__() or {}
        match state:
            case dict():
                return _for_copy(state)
            case (dict() as fields, dict() as slots):
                return _for_copy(fields), slots
            case _:  # a mixin's own format
                return state

    @property
    def is_new(self) -> bool:
        """Whether the aggregate has never been stored."""
        # The attribute is missing on a loaded instance if the ORM does not map it.
        return not getattr(self, "version", True)

    @property
    def old_version(self) -> int:
        """The version that was loaded or last stored, or 0 for a new aggregate."""
        return getattr(self, "version", None) or 0

    @property
    def new_version(self) -> int:
        """The version that the next change and its events will be stored with.

        This is 0 if the aggregate was loaded by an ORM that does not map ``version``.
        """
        return self.old_version + 1 if hasattr(self, "version") else 0

    def expect_version(self, version: int) -> None:
        """Require the version that a client has seen, as from an edit form or ``If-Match``.

        It compares with the version that the command has loaded, so its own changes do not count.
        If the command changes the aggregate, its commit also detects a later, concurrent change.

        Raises:
            TypeError: ``version`` is not an integer, or the class is mapped without a version.
            VersionMismatchError: The aggregate was loaded with another version.
        """
        if isinstance(version, bool) or not isinstance(cast("object", version), int):
            raise TypeError(f"the expected version must be an int, got {version!r}")
        read = _Pending.loaded_version_reader if ORM_STATE in self.__dict__ else None
        loaded = getattr(self, "version", None) if read is None else read(self)
        if not isinstance(loaded, int):
            raise TypeError(
                f"expect_version() needs an integer version, but {type(self).__name__} has "
                f"{loaded!r}: add Versioned to it, or set version_id_col"
            )
        if loaded != version:
            raise version_mismatch(self, expected=version, actual=loaded)

    def mark_new(self) -> None:
        """Reset the version, so that the aggregate is inserted as a new one.

        Use this on a copy with a different id, not on an instance that a session has loaded.
        """
        self.version = 0

    @property
    def broken_rules(self) -> tuple[BrokenRule, ...]:
        """The broken rules recorded by business methods, in order.

        If there are any, units of work and SQLAlchemy sessions with the outbox attached reject the
        commit.
        """
        pending = _find_pending(self.__dict__)
        return () if pending is None else pending.broken_rules

    def add_broken_rule(self, message: MessageCode, **parameters: object) -> None:
        """Record a broken rule without raising, so that later rules are also checked.

        Raises:
            TypeError: ``message`` is not a ``MessageCode``, or the parameters do not match it.
        """
        broken = BrokenRule(message, parameters)
        self._before_collecting()
        _pending_of(self).broken_rules += (broken,)

    @property
    def triggered_operations(self) -> TriggeredOperations:
        """The operations recorded since the aggregate was stored or its events were discarded."""
        pending = _pending_of(self)
        if pending.operations is None:
            pending.operations = TriggeredOperations()
        return pending.operations

    def record_operation(self, operation: EntityOperation | str) -> None:
        """Record a business operation as the cause of the events collected after it.

        Raises:
            OperationError: The operation is not in the class's registry. Nothing was recorded.
            TypeError: The argument is neither an ``EntityOperation`` nor a valid code.
        """
        code = self._checked_operation(operation)
        self._before_collecting()
        self.triggered_operations.add(code)

    @property
    def triggered_events(self) -> TriggeredEvents:
        """The events that have been raised but not yet stored or discarded."""
        return _pending_of(self).events

    def collect_event(
        self, event: DomainEvent, *, operation: EntityOperation | str | None = None
    ) -> None:
        """Raise an event, to be stored atomically with the aggregate's next change.

        Args:
            event: A fact about this aggregate. Its mutable values are copied, so changing them
                afterwards does not change what is stored.
            operation: The business operation that caused the event. Defaults to the event's
                ``operation_code``, then to the last recorded operation.

        Raises:
            ForeignEventError: The event has another aggregate's id. Nothing was collected.
            OperationError: The class has an operation registry, and the operation is missing or not
                registered. Nothing was collected.
            TypeError: ``event`` is not a ``DomainEvent``, or the aggregate's class has no name.
        """
        self._check(event)
        pending = self.__dict__.get(_PENDING) or _pending_of(self)
        recorded = None if pending.operations is None else pending.operations.last
        if operation is not None or recorded is not None or self.operation_registry is not None:
            event = self._caused(event, operation, recorded)
        self._before_collecting()
        pending.events.add(snapshot_of(event))

    def collect_event_later(
        self, factory: EventFactory, *, operation: EntityOperation | str | None = None
    ) -> None:
        """Raise an event that is built when it is stored, after the database has assigned ids.

        Args:
            factory: Called once, without arguments, in the storing transaction.
            operation: See ``collect_event``. The last recorded operation is captured now, not when
                the event is built.

        Raises:
            OperationError: ``operation`` is not in the class's registry. A missing operation is
                only detected when the event is built.
            TypeError: The aggregate's class has no name, or the factory is not synchronous.
        """
        add_pending(self, self._checked_factory(factory, operation))

    def schedule_event(
        self,
        event: DomainEvent | EventFactory,
        *,
        name: str,
        after: dt.timedelta | None = None,
        at: dt.datetime | None = None,
        operation: EntityOperation | str | None = None,
    ) -> None:
        """Set a timer that raises an event later. It needs ``Application(durable=True)``.

        The timer is stored atomically with the aggregate's next change. Its event gets a new
        ``event_id``, its due time as ``occurred_at``, and no aggregate version.

        Args:
            event: An event of this aggregate, or a factory as for ``collect_event_later``.
            name: Identifies the timer within the aggregate. An existing one is replaced.
            after: The delay from the commit, by the database's clock.
            at: The due time, with a time zone. A time in the past is due at once.
            operation: See ``collect_event``, whose errors also apply.

        Raises:
            TypeError: Both or neither of ``after`` and ``at`` are given.
            UnitOfWorkError: The aggregate is a saga that has just completed.
            ValueError: ``at`` has no time zone, or the name or the time is out of range.
        """
        if self.triggered_events._has_completion():  # noqa: SLF001  # of this module
            raise UnitOfWorkError(f"timer {name!r} would never fire: the saga has completed")
        checked: DomainEvent | EventFactory
        if callable(event) and not isinstance(event, DomainEvent | type):
            checked = self._checked_factory(event, operation)
        else:
            checked = self._checked_factory(lambda: cast("DomainEvent", event), operation)()
        add_pending(self, ScheduledEvent(event=checked, name=name, after=after, at=at))

    def cancel_scheduled_event(self, name: str) -> None:
        """Cancel a timer with the aggregate's next change. A missing timer is not an error.

        It may just have fired, so a subscriber must check the aggregate's state. A saga never
        receives a timeout that it has cancelled.
        """
        self._check_name()
        add_pending(self, Cancellation(name))

    def trigger_data_sync_hook(self) -> None:
        """Update derived fields or raise an event, just before the aggregate is written or removed.

        The default does nothing. Override it to maintain totals, counters and denormalized values.
        Repositories and SQLAlchemy sessions with the outbox attached call it once for each write,
        possibly after ``version`` has been incremented.
        """

    def clear_work_unit_state(self) -> None:
        """Discard pending events, operations and broken rules at the end of a unit of work.

        Custom persistence code calls this after storing the aggregate. Unstored events are lost.
        """
        self.__dict__.pop(_CLAIMED_EVENTS, None)
        if pending := _find_pending(self.__dict__):
            pending.events.cut_back(0)
            pending.operations, pending.broken_rules = None, ()

    def __repr__(self) -> str:
        return f"{Entity.__repr__(self)[:-1]}, version={getattr(self, 'version', None)!r})"

    def _before_collecting(self) -> None:
        fields = self.__dict__
        if _OBSERVER in fields:
            observer = fields[_OBSERVER]
        else:
            observer = _Pending.default_observer if is_in_session(self) else None
        if ORM_STATE not in fields:
            pending = _pending_of(self)
            version = self.old_version
            pending.versions = (pending.versions[0] if pending.events else version, version)
        if observer is None:
            note_untracked(self)
        else:
            observer(self)

    def _checked_factory(
        self, factory: EventFactory, operation: EntityOperation | str | None
    ) -> EventFactory:
        operations = _pending_of(self).operations
        recorded = None if operations is None else operations.last

        def build() -> DomainEvent:
            event = synchronous_result("event factory", factory())
            self._check(event)
            return snapshot_of(self._caused(event, operation, recorded))

        check_synchronous("event factory", factory)
        self._check_name()
        if operation is not None:
            self._checked_operation(operation)
        return build

    def _caused(
        self, event: DomainEvent, named: EntityOperation | str | None, recorded: str | None
    ) -> DomainEvent:
        registry, name = self.operation_registry, self.aggregate_name
        return caused_event(event, registry, name, named=named, recorded=recorded)

    def _checked_operation(self, operation: EntityOperation | str) -> str:
        return checked_operation(operation, self.operation_registry, self.aggregate_name)

    def _check(self, event: DomainEvent) -> None:
        if not self.aggregate_name:  # saves a call for each event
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
                f'declare it as class {cls}(AggregateRoot, name="..."), or add '
                'aggregate_name: ClassVar[str] = "..." to the class'
            )


CollectionObserver = Callable[[AggregateRoot], None]


def _check_name_attribute(cls: type[AggregateRoot]) -> None:
    name = inspect.getattr_static(cls, "aggregate_name")
    # Any string is accepted, because only the outbox and broadcasts restrict the characters.
    if not (name is None or isinstance(name, str) or hasattr(name, "__get__")):
        raise TypeError(
            f'{cls.__qualname__}.aggregate_name must be a string such as "shop.order", got {name!r}'
        )
    if not is_pydantic_model(cls):
        return
    if "ClassVar" not in str(annotations_of(cls).get("aggregate_name", ClassVar)):
        raise TypeError(
            f"{cls.__qualname__}.aggregate_name would become a column: annotate it as ClassVar[str]"
        )


def _intercept_hook(cls: Any) -> None:  # noqa: ANN401  # a subclass of AggregateRoot
    """Route the data-sync hook through ``around_hook``.

    Rules must be checked between the hook and the write, and a custom repository does both.
    """
    name = "trigger_data_sync_hook"
    owner = next(base for base in cls.__mro__ if name in vars(base))
    is_own = owner is cls
    if not is_own and issubclass(owner, AggregateRoot):
        return
    method = vars(owner)[name]
    if not inspect.isfunction(method):
        return

    @functools.wraps(method)
    def hook(self: AggregateRoot, *args: object, **kwargs: object) -> object:
        bound = method.__get__(self) if is_own else getattr(super(cls, self), name)
        pending = self.__dict__.get(_PENDING)
        if pending is None or (around := pending.around_hook) is None:
            return bound(*args, **kwargs)
        pending.around_hook = None  # the hook may call that of its base class
        try:
            return around(lambda: bound(*args, **kwargs))
        finally:
            pending.around_hook = around

    type.__setattr__(cls, name, hook)


def _separate_pydantic_copies(cls: Any) -> None:  # noqa: ANN401  # a pydantic model class
    """Give the copies of a model their own pending state. pydantic overrides ``__getstate__``."""
    get_state, get_copy = cls.__getstate__, cls.__copy__

    def get_separate_state(self: object) -> object:
        state = get_state(self)
        if isinstance(state, dict) and "__dict__" in state:
            return state | {"__dict__": _for_copy(state["__dict__"])}
        return state

    def get_separate_copy(self: object) -> object:
        copied = get_copy(self)
        object.__setattr__(copied, "__dict__", _for_copy(vars(copied)))
        return copied

    type.__setattr__(cls, "__getstate__", get_separate_state)
    type.__setattr__(cls, "__copy__", get_separate_copy)


def _for_copy(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes for a copy, which has its own pending state and is in no session."""
    fields = dict(fields)
    pending = _find_pending(fields)
    fields.pop(_OBSERVER, None)
    fields.pop(_PENDING, None)
    fields.pop(_CLAIMED_EVENTS, None)
    claim = fields.pop(_CLAIM, None)
    if pending is None:
        return fields
    own = _Pending(copy.copy(pending.events), copy.copy(pending.operations), pending.broken_rules)
    own.versions = pending.versions
    if count := 0 if claim is None else claim():
        claimed = own.events.mark()[:count]
        fields[_CLAIMED_EVENTS] = tuple(one for one in claimed if not is_deferred(one))
        own.events.drop_first(count)
        if not own.events:
            own.operations = None
    if own.events or own.operations or own.broken_rules:
        fields[_PENDING] = own
    return fields


def _find_pending(fields: dict[str, Any]) -> _Pending | None:
    """Return the pending state in an aggregate's ``__dict__`` without creating an empty one."""
    pending: _Pending | None = fields.get(_PENDING)
    if pending is None and not fields.keys().isdisjoint(_PICKLED):
        events, operations, broken_rules, _ = (fields.pop(name, None) for name in _PICKLED)
        pending = fields[_PENDING] = _Pending(
            events or TriggeredEvents(), operations, tuple(broken_rules or ())
        )
    return pending


def _pending_of(aggregate: AggregateRoot) -> _Pending:
    """Return the pending state. It is created lazily, because an ORM does not call ``__init__``."""
    fields = aggregate.__dict__
    pending = fields.get(_PENDING) or _find_pending(fields)
    if pending is None:
        pending = fields[_PENDING] = _Pending(TriggeredEvents())
    return pending


def pending_state(aggregate: AggregateRoot) -> _Pending:
    """Return the aggregate's events and broken rules in an object that can outlive it."""
    return _pending_of(aggregate)


def add_pending(aggregate: AggregateRoot, item: PendingItem) -> None:
    """Append a checked item to the aggregate's pending events."""
    aggregate._before_collecting()  # noqa: SLF001
    aggregate.triggered_events.add(item)


def is_deferred(item: PendingItem) -> bool:
    """Return whether an item has a factory, which is bound to the instance that raised it."""
    if isinstance(item, ScheduledEvent):
        return item.is_deferred
    return not isinstance(item, DomainEvent | TimerRequest)


def has_collected(aggregate: AggregateRoot) -> bool:
    """Return whether the aggregate has pending events, operations or broken rules."""
    held = _find_pending(aggregate.__dict__)
    return held is not None and bool(held.events or held.operations or held.broken_rules)


def observe_collection(aggregate: AggregateRoot, observer: CollectionObserver | None) -> None:
    """Call ``observer`` before the aggregate records an event, operation or broken rule.

    A session uses this to keep the aggregate alive and to note its event count, so that rolling
    back a savepoint discards the events raised inside it. ``None`` removes the observer.
    """
    aggregate.__dict__[_OBSERVER] = observer


def note_untracked(aggregate: AggregateRoot) -> None:
    """Report an aggregate that collects outside any session to the running unit of work."""
    if (observer := untracked_observer.get()) is not None:
        _pending_of(aggregate).is_untracked = True
        observer(aggregate)


def note_tracked(aggregate: AggregateRoot) -> None:
    """Record that a session or a unit of work decides what happens to the pending events."""
    _pending_of(aggregate).is_untracked = False


def observe_by_default(observer: CollectionObserver) -> None:
    """Use ``observer`` for aggregates in an ORM session that ``observe_collection`` omitted."""
    _Pending.default_observer = observer


def read_loaded_versions_with(reader: Callable[[AggregateRoot], object]) -> None:
    """Let ``expect_version`` ask the ORM, because each flush advances a mapped ``version``."""
    _Pending.loaded_version_reader = reader


def version_mismatch(aggregate: AggregateRoot, *, expected: int, actual: int) -> Exception:
    """Return the error for a change that is based on another version."""
    name = aggregate.aggregate_name or type(aggregate).__name__
    return VersionMismatchError(name, id_of(aggregate), expected, actual)


def claim_events(aggregate: AggregateRoot, count: Callable[[], int]) -> None:
    """Keep the first ``count()`` pending events out of copies: a transaction stores them."""
    aggregate.__dict__[_CLAIM] = count


def claimed_events(copied: AggregateRoot) -> EventsMark:
    """Return the events that a copy has left to the transaction of its original."""
    events: EventsMark = copied.__dict__.get(_CLAIMED_EVENTS, ())
    return events


def pull_broken_rules(aggregate: AggregateRoot) -> tuple[BrokenRule, ...]:
    """Remove and return the broken rules. The caller is responsible for reporting them."""
    if broken_rules := aggregate.broken_rules:
        _pending_of(aggregate).broken_rules = ()
    return broken_rules


def forget_operations(aggregate: AggregateRoot) -> None:
    """Discard the recorded operations after their change was stored or rolled back."""
    if pending := _find_pending(aggregate.__dict__):
        pending.operations = None
