"""Subscribers whose aggregate remembers by itself: its state shows that an event was applied.

    load ──▶ the state shows it ──▶ nothing
         ──▶ it does not ──▶ apply, commit; who was faster has changed the version, and this one
                             fails, comes again, and finds the state that shows it

No table, and nothing to purge. It takes an aggregate with a version, and a state that is never
left for one that no longer shows the event.

State machines, where an aggregate's state tells which events were applied to it.

order = StateMachine({NEW: [PAID, CANCELLED], PAID: [SHIPPED], SHIPPED: [], CANCELLED: []})
order.has_reached(SHIPPED, PAID)        # True: what leads to PAID was applied
"""

import logging
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import Generic, TypeVar

import attrs

from pragmatic_ddd.application.arguments import check_class, is_callable, of_type, safe_repr
from pragmatic_ddd.application.events.dispatch import reject_unfinished
from pragmatic_ddd.application.inbox.arrival import is_redriven
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.callables import is_true, synchronous_result
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.unit_of_work import IUnitOfWork

EventT = TypeVar("EventT", bound=DomainEvent)
AggregateT = TypeVar("AggregateT", bound=AggregateRoot)
_logger = logging.getLogger(__name__)
StateT = TypeVar("StateT", bound=Hashable)


def _own_aggregate(event: DomainEvent) -> object:
    return event.aggregate_id


@attrs.frozen(kw_only=True)
class StateSubscriber(Generic[EventT, AggregateT]):
    """Applies each event to an aggregate whose state does not show it; made by ``once_by_state``.

    Attributes:
        units_of_work: Makes a unit of work, which is committed here.
        aggregate_type: The class of the aggregate.
        is_applied: Whether its state shows that the event was applied.
        apply: Changes it.
        id_of: The aggregate's id, from the event.
    """

    units_of_work: Callable[[], IUnitOfWork] = attrs.field(validator=is_callable())
    aggregate_type: type[AggregateT]
    is_applied: Callable[[AggregateT, EventT], bool] = attrs.field(validator=is_callable())
    apply: Callable[[AggregateT, EventT], object] = attrs.field(validator=is_callable())
    id_of: Callable[[EventT], object] = attrs.field(default=_own_aggregate, validator=is_callable())

    def __attrs_post_init__(self) -> None:
        check_class("aggregate_type", self.aggregate_type, AggregateRoot)

    def __call__(self, event: EventT) -> None:
        """Apply an event unless the aggregate shows that it was.

        Raises:
            AggregateNotFoundError: There is no such aggregate; its events may come later.
            ConfigurationError: It has no version: of two deliveries at once, both would apply it.
            ConcurrencyError: Somebody else was faster; have the event delivered again.
            Exception: Of the unit of work, or of what is called; nothing was stored.
        """
        with self.units_of_work() as work:
            aggregate = work.get(
                self.aggregate_type, synchronous_result("id_of", self.id_of(event))
            )
            if not aggregate.new_version:
                name = aggregate.aggregate_name
                raise ConfigurationError([f"{name} has no version, by which only one can apply it"])
            if is_true("is_applied", self.is_applied(aggregate, event)):
                if is_redriven(event):
                    _logger.warning(
                        "event %s, a redriven dead letter, was dropped because is_applied() is "
                        "true for %s %r: either it was applied before, or the state has moved "
                        "past it. Check whether its effect is missing",
                        event.event_id,
                        aggregate.aggregate_name,
                        self.id_of(event),
                    )
                return
            reject_unfinished(self.apply(aggregate, event))
            work.add(aggregate)
            work.commit()


def once_by_state(
    units_of_work: Callable[[], IUnitOfWork],
    aggregate_type: type[AggregateT],
    *,
    is_applied: Callable[[AggregateT, EventT], bool],
    apply: Callable[[AggregateT, EventT], object],
    id_of: Callable[[EventT], object] = _own_aggregate,
) -> StateSubscriber[EventT, AggregateT]:
    """Return a subscriber that applies each event to an aggregate once.

    Args:
        units_of_work: Makes a unit of work.
        aggregate_type: The class of the aggregate; it has a version.
        is_applied: Whether the aggregate's state shows that the event was applied, or that it
            must not be any more.
        apply: Changes the aggregate, such as by one of its methods.
        id_of: The aggregate's id, from the event: by default the event's own ``aggregate_id``.

    Raises:
        TypeError: Something else was given than is asked for.
    """
    return StateSubscriber(
        units_of_work=units_of_work,
        aggregate_type=aggregate_type,
        is_applied=is_applied,
        apply=apply,
        id_of=id_of,
    )


@attrs.frozen(eq=False)
class StateMachine(Generic[StateT]):
    """States, and what each leads to. Without circles: else a state would not tell the past.

    Attributes:
        transitions: For each state, those that may follow it.

    Raises:
        ValueError: A state follows that is not listed, or itself, directly or through others.
    """

    transitions: Mapping[StateT, Collection[StateT]] = attrs.field(validator=of_type(Mapping))
    _later: dict[StateT, frozenset[StateT]] = attrs.field(factory=dict, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        for state in self.transitions:
            self._reach(state, ())

    def has_reached(self, current: StateT, target: StateT) -> bool:
        """Say whether ``target`` is the current state, or may have come before it.

        A state that can be left out on the way counts as reached once it is too late for it.

        Raises:
            ValueError: One is no state of this machine.
        """
        self._check(current)
        self._check(target)
        return current == target or current in self._later[target]

    def can_reach(self, current: StateT, target: StateT) -> bool:
        """Say whether ``target`` may yet follow ``current``, directly or through others.

        Raises:
            ValueError: One is no state of this machine.
        """
        self._check(current)
        self._check(target)
        return target in self._later[current]

    def _check(self, state: StateT) -> None:
        if state not in self.transitions:
            raise ValueError(f"{safe_repr(state)} is no state of this machine")

    def _reach(self, state: StateT, path: tuple[StateT, ...]) -> frozenset[StateT]:
        if state in path:
            raise ValueError(
                f"{safe_repr(state)} follows itself: its states would not tell the past"
            )
        if state not in self.transitions:
            raise ValueError(
                f"{safe_repr(state)} follows {safe_repr(path[-1])}, and is not listed itself"
            )
        if state not in self._later:
            following = self.transitions[state]
            reached = [self._reach(each, (*path, state)) for each in following]
            self._later[state] = frozenset(following).union(*reached)
        return self._later[state]
