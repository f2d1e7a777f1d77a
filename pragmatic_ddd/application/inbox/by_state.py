"""Deduplication by aggregate state, without an inbox table to maintain or purge.

The subscriber loads the aggregate and applies the event unless the state shows that it was already
applied. If two deliveries race, one fails the version check, is redelivered, and finds the event
applied. The aggregate must be versioned, and every later state must still show that the event was
applied.
"""

from abc import abstractmethod
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import Protocol

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.events.dispatch import reject_unfinished
from pragmatic_ddd.application.inbox.arrival import is_redriven
from pragmatic_ddd.application.inputs.arguments import (
    check_class,
    is_callable,
    of_type,
    offers,
    safe_repr,
)
from pragmatic_ddd.application.message_context import event_fields
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.callables import is_true, synchronous_result
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.errors import (
    ConcurrencyError,
    ConfigurationError,
    InboxUnavailableError,
    OutboxStoreError,
)
from pragmatic_ddd.ports.unit_of_work import IUnitOfWork

_logger = get_logger(__name__)


class IWaitsForReplicas(Protocol):
    """A unit of work whose database can show a commit that its synchronous replicas lack."""

    @abstractmethod
    def _wait_until_replicated(self, aggregate: AggregateRoot) -> None:
        """Return once a failover cannot lose the loaded state. This may end the unit of work."""


def _event_aggregate_id(event: DomainEvent) -> object:
    return event.aggregate_id


@attrs.frozen(kw_only=True)
class StateSubscriber[EventT: DomainEvent, AggregateT: AggregateRoot]:
    """Applies an event unless the aggregate already reflects it. Created by ``once_by_state``.

    Attributes:
        units_of_work: A factory for units of work, which this subscriber commits.
        aggregate_type: The class of the aggregate.
        is_applied: Returns whether the aggregate's state already reflects the event.
        apply: Applies the event to the aggregate.
        id_of: Returns the aggregate id for an event.
    """

    units_of_work: Callable[[], IUnitOfWork] = attrs.field(validator=is_callable())
    aggregate_type: type[AggregateT]
    is_applied: Callable[[AggregateT, EventT], bool] = attrs.field(validator=is_callable())
    apply: Callable[[AggregateT, EventT], object] = attrs.field(validator=is_callable())
    id_of: Callable[[EventT], object] = attrs.field(
        default=_event_aggregate_id, validator=is_callable()
    )

    def __attrs_post_init__(self) -> None:
        check_class("aggregate_type", self.aggregate_type, AggregateRoot)

    def __call__(self, event: EventT) -> None:
        """Apply an event unless it was already applied.

        Raises:
            AggregateNotFoundError: The aggregate does not exist. A later event may create it.
            ConfigurationError: The aggregate is unversioned, so concurrent deliveries would both
                apply the event.
            ConcurrencyError: The aggregate was modified concurrently. Redeliver the event.
            InboxUnavailableError: The database is unavailable, so the aggregate was not loaded.
            Exception: Any error from the unit of work or a callback. Nothing was stored.
        """
        with self.units_of_work() as work:
            aggregate = self._load(work, synchronous_result("id_of", self.id_of(event)))
            if not aggregate.new_version:
                name = aggregate.aggregate_name
                raise ConfigurationError(
                    [f"{name} has no version; once_by_state needs one to detect concurrent updates"]
                )
            if is_true("is_applied", self.is_applied(aggregate, event)):
                if is_redriven(event):
                    _logger.warning(
                        "event %s, a redriven dead letter, was dropped because is_applied() is "
                        "true for %s %r: either it was applied before, or the state has moved "
                        "past it. Check whether its effect is missing",
                        event.event_id,
                        aggregate.aggregate_name,
                        self.id_of(event),
                        extra=event_fields(event),
                    )
                if offers(work, IWaitsForReplicas):
                    work._wait_until_replicated(aggregate)  # noqa: SLF001
                return
            reject_unfinished(self.apply(aggregate, event))
            work.add(aggregate)
            work.commit()

    def _load(self, work: IUnitOfWork, aggregate_id: object) -> AggregateT:
        try:
            return work.get(self.aggregate_type, aggregate_id)
        except OutboxStoreError as error:
            if isinstance(error, ConcurrencyError) or not error.retryable:
                raise
            name = self.aggregate_type.aggregate_name
            raise InboxUnavailableError(f"cannot load {name}: {error}") from error


def once_by_state[AggregateT: AggregateRoot, EventT: DomainEvent](
    units_of_work: Callable[[], IUnitOfWork],
    aggregate_type: type[AggregateT],
    *,
    is_applied: Callable[[AggregateT, EventT], bool],
    apply: Callable[[AggregateT, EventT], object],
    id_of: Callable[[EventT], object] = _event_aggregate_id,
) -> StateSubscriber[EventT, AggregateT]:
    """Return a subscriber that applies each event to an aggregate once.

    ``Application.service`` does not need it, because its subscribers drop duplicates themselves.

    Register the result with its event type, as in
    ``app.subscriber("payments", event_type=PaymentReceived)(record_payment)``. This example calls
    it directly, and the second call is dropped:

    >>> import sqlalchemy as sa
    >>> from examples.shop import Base, Order, OrderPaid, place_order
    >>> from pragmatic_ddd_app import Application
    >>> class PaymentReceived(DomainEvent, name="bank.payment.received"): ...
    >>> app = Application.service(
    ...     "shop", sa.create_engine("sqlite://"), metadata=Base.metadata, events=[OrderPaid]
    ... )
    >>> Base.metadata.create_all(app.engine)
    >>> app.execute(place_order, "o1", "teapot")
    >>> record_payment = once_by_state(
    ...     app.unit_of_work,
    ...     Order,
    ...     is_applied=lambda order, event: order.status != "unpaid",
    ...     apply=lambda order, event: order.pay(),
    ... )
    >>> received = PaymentReceived(aggregate_id="o1")
    >>> record_payment(received)
    >>> record_payment(received)
    >>> app.store.backlog().pending  # the order has raised one OrderPaid
    1
    >>> app.engine.dispose()

    It logs a warning when it drops a redriven event, which may never have been applied. An outage
    while it loads the aggregate uses no attempt, but a failed commit does.

    Args:
        units_of_work: A factory that returns a new unit of work.
        aggregate_type: The class of the aggregate, which must be versioned.
        is_applied: Returns whether the aggregate's state shows that the event was already applied
            or is obsolete.
        apply: Applies the event, typically by calling a method of the aggregate.
        id_of: Returns the aggregate id for an event. Defaults to the event's ``aggregate_id``.

    Raises:
        TypeError: An argument has the wrong type.
    """
    return StateSubscriber(
        units_of_work=units_of_work,
        aggregate_type=aggregate_type,
        is_applied=is_applied,
        apply=apply,
        id_of=id_of,
    )


@attrs.frozen(eq=False)
class StateMachine[StateT: Hashable]:
    """An acyclic state machine, for deciding from a state whether an event was applied.

    Cycles are rejected because the current state would not show which states came before it.
    For example::

        order = StateMachine({NEW: [PAID, CANCELLED], PAID: [SHIPPED], SHIPPED: [], CANCELLED: []})
        order.has_reached(SHIPPED, PAID)  # True: the payment was applied

    Attributes:
        transitions: The direct successors of each state.

    Raises:
        ValueError: A successor is not a key of ``transitions``, or the transitions form a cycle.
    """

    transitions: Mapping[StateT, Collection[StateT]] = attrs.field(validator=of_type(Mapping))
    _reachable: dict[StateT, frozenset[StateT]] = attrs.field(factory=dict, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        for state in self.transitions:
            self._reach(state, ())

    def has_reached(self, current: StateT, target: StateT) -> bool:
        """Return whether ``target`` is the current state or can precede it.

        An optional state counts as reached once it has been bypassed.

        Raises:
            ValueError: A state is unknown.
        """
        self._check(current)
        self._check(target)
        return current == target or current in self._reachable[target]

    def can_reach(self, current: StateT, target: StateT) -> bool:
        """Return whether ``target`` is reachable from ``current`` in one or more transitions.

        Raises:
            ValueError: A state is unknown.
        """
        self._check(current)
        self._check(target)
        return target in self._reachable[current]

    def _check(self, state: StateT) -> None:
        if state not in self.transitions:
            raise ValueError(f"{safe_repr(state)} is not a state of this machine")

    def _reach(self, state: StateT, path: tuple[StateT, ...]) -> frozenset[StateT]:
        if state in path:
            raise ValueError(
                f"transitions must be acyclic, but {safe_repr(state)} is reachable from itself"
            )
        if state not in self.transitions:
            raise ValueError(
                f"{safe_repr(state)} follows {safe_repr(path[-1])}, but is not a key of transitions"
            )
        if state not in self._reachable:
            following = self.transitions[state]
            reached = [self._reach(successor, (*path, state)) for successor in following]
            self._reachable[state] = frozenset(following).union(*reached)
        return self._reachable[state]
