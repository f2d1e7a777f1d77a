"""The events and timer changes that an aggregate has raised, and that are not stored yet."""

from collections.abc import Callable

import attrs

from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.scheduling import (
    NEEDS_TIMER_TABLE,
    Cancellation,
    Completion,
    ScheduledEvent,
    TimerRequest,
)
from pragmatic_ddd.errors import UnitOfWorkError

EventFactory = Callable[[], DomainEvent]
PendingItem = DomainEvent | EventFactory | TimerRequest
EventsMark = tuple[PendingItem, ...]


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

    def __copy__(self) -> TriggeredEvents:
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
        """Return the pending events, excluding deferred ones, without removing them.

        The events are not copies, so do not modify their values.
        """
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


def has_completion(events: TriggeredEvents) -> bool:
    """Return whether a saga has just completed."""
    for item in reversed(events._items):  # noqa: SLF001  # of this module
        # An earlier completion would have rejected the latest timer, so the search ends there.
        if isinstance(item, Completion | ScheduledEvent):
            return isinstance(item, Completion)
    return False


def is_deferred(item: PendingItem) -> bool:
    """Return whether an item has a factory, which is bound to the instance that raised it."""
    if isinstance(item, ScheduledEvent):
        return item.is_deferred
    return not isinstance(item, DomainEvent | TimerRequest)
