"""Port for the unit of work: one local transaction over aggregates and their events."""

import warnings
from abc import abstractmethod
from collections.abc import Callable
from types import TracebackType
from typing import Protocol, Self

import attrs

from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.rules import IRuleValidator
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError, DomainError
from pragmatic_ddd.ports.repositories import IRepository


@attrs.frozen
class DryRunResult:
    """The result of running logic and rules without storing anything.

    A dry run cannot detect database errors, such as version conflicts or duplicate keys.

    It checks invariants on the objects in memory, so a loaded collection misses a child that was
    added by its foreign key. Side effects of the logic, such as API calls, also happen in a dry
    run.

    Attributes:
        refusal: The domain error that the commit would have raised, or ``None``.
    """

    refusal: DomainError | None = None

    def __bool__(self) -> bool:
        warnings.warn(
            "a DryRunResult is always true, even if a rule is broken: test its is_satisfied",
            RuntimeWarning,
            stacklevel=2,
        )
        return True

    @property
    def is_satisfied(self) -> bool:
        """Whether the logic and all rules passed."""
        return self.refusal is None

    @property
    def broken_rules(self) -> tuple[BrokenRuleError, ...]:
        """The broken rules. Empty if the logic raised another kind of domain error."""
        if isinstance(self.refusal, BrokenRuleAggregateError):
            return self.refusal.errors
        return (self.refusal,) if isinstance(self.refusal, BrokenRuleError) else ()

    def raise_if_refused(self) -> None:
        """Raise the error that the commit would have raised, if any.

        Raises:
            DomainError: The dry run failed.
        """
        if self.refusal is not None:
            raise self.refusal


class IUnitOfWork(Protocol):
    """Loads aggregates and stores them atomically with their events.

    A command or a subscriber takes it as a parameter, and the application commits it::

        def pay_order(order_id: int, work: IUnitOfWork) -> None:
            work.get(Order, order_id).pay()

        app.execute(pay_order, 1)

    Elsewhere, create one and commit it yourself::

        with app.unit_of_work() as work:
            work.add(Order(total=200, is_paid=False))
            work.commit()

    A unit of work is single-use and belongs to one thread. A second commit or dry run is an error.
    As a context manager, it rolls back uncommitted changes on exit.

    Notes:
        Instead of changing an aggregate yourself, you can ``register`` logic and rules. ``commit``
        runs the logic, checks the rules and stores the result. ``try_commit`` is a dry run that
        discards it.

        Implementations must pass ``UnitOfWorkContract``.
    """

    @abstractmethod
    def get[AggregateT: AggregateRoot](
        self, aggregate_type: type[AggregateT], aggregate_id: object
    ) -> AggregateT:
        """Return a stored or added aggregate by id. Repeated calls return the same instance.

        Raises:
            AggregateNotFoundError: The aggregate does not exist. The unit of work remains usable.
            TypeError: ``aggregate_type`` is not an aggregate class, or is not mapped.
        """

    @abstractmethod
    def add(self, aggregate: AggregateRoot) -> None:
        """Schedule a new or modified aggregate to be stored on ``commit``.

        An aggregate that a SQLAlchemy session has loaded need not be added, because the session
        detects its changes.

        Raises:
            TypeError: The argument is not an aggregate.

        Notes:
            Without an ORM session, a loaded aggregate is stored only if it was added or registered,
            or raised events. If SQLAlchemy does not map the class, its unit of work stores only the
            events and timers, and your repository must save the aggregate before the commit.
        """

    @abstractmethod
    def remove(self, aggregate: AggregateRoot) -> None:
        """Delete a loaded aggregate on ``commit``, unless ``add`` is called for it again.

        From now on, ``get`` does not find it. Its events are still stored, with the next version.
        Its registered logic and rules still run.

        Raises:
            TypeError: The argument is not an aggregate.
            UnitOfWorkError: The aggregate is new, so there is nothing to delete.
        """

    @abstractmethod
    def register[AggregateT: AggregateRoot](
        self,
        aggregate: AggregateT,
        *,
        rule: IRuleValidator[AggregateT] | None = None,
        repository: IRepository[AggregateT] | None = None,
        logic: Callable[[AggregateT], object] | None = None,
    ) -> None:
        """Register an aggregate with logic to run and rules to check on ``commit``.

        Nothing runs yet. On commit, all logic runs in registration order before any rule is
        checked. Broken rules recorded by the aggregate also fail the commit. If the data-sync
        hook then changes the aggregate, its rules are checked again.

        Args:
            aggregate: A new aggregate, or one loaded in this unit of work.
            rule: The rules to check.
            repository: The repository that saves the aggregate, if the unit of work has no default
                way to save it or should not use it.
            logic: A function that modifies only its argument, which may be a copy in a dry run.

        Raises:
            TypeError: An argument has the wrong type, or an unmapped aggregate has no repository.
        """

    @abstractmethod
    def try_commit(self) -> DryRunResult:
        """Run the registered logic and rules as a dry run, and end the unit of work.

        Nothing is stored or sent. Registered aggregates are unchanged, because the logic runs on a
        copy or is rolled back. With an ORM, a loaded aggregate reverts to its stored state as in
        ``rollback``. Read the aggregate before the unit of work is closed, or reload it.

        Returns:
            A result with the first domain error that the logic raised, or all broken rules.

        Raises:
            Exception: Any other exception from the logic or a rule. Nothing was stored.
            UnitOfWorkError: The unit of work was already committed, rolled back or closed.
        """

    @abstractmethod
    def commit(self) -> None:
        """Check the invariants, store the aggregates with their events, then publish the events.

        Do not call it in a command or a subscriber, whose transaction the application commits.

        Aggregates and events are stored in one transaction, so every event is in the outbox when
        this method returns. Publishing errors never reach the caller: the relay sends any event
        that is not sent immediately.

        Raises:
            BrokenRuleAggregateError: Invariants or rules failed, or a loaded, added or registered
                aggregate recorded broken rules, which are then cleared. Nothing was stored, and the
                changes and events of registered logic are undone.
            BrokenRuleError: The same, for a fail-fast check. Reports the first broken rule found,
                including recorded ones.
            DomainError: Registered logic raised it. The effects are the same.
            ConcurrencyError: Another transaction changed an aggregate. Nothing was stored.
            EventSerializationError: An event cannot be serialized. Nothing was stored.
            OutboxStoreError: The database rejected the change or was unreachable. Nothing was
                stored, unless the connection was lost during the commit, in which case the outcome
                is unknown.
            UnitOfWorkError: The unit of work was already committed, rolled back or closed.

        Notes:
            The logic and rules that were passed to ``register`` run first.

            Without an outbox, an event that is not sent immediately is logged and lost.
        """

    @abstractmethod
    def rollback(self) -> None:
        """Roll back all changes. Does nothing if the unit of work has already ended.

        A new aggregate keeps its state and events and can be added to another unit of work. A
        loaded aggregate loses its events. Its state reverts if an ORM loaded it; otherwise, reload
        it.
        """

    @abstractmethod
    def __enter__(self) -> Self:
        """Return the unit of work."""

    @abstractmethod
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Roll back uncommitted changes and release the connection.

        Without a commit, an ORM detaches loaded aggregates, and reading them may then fail.
        """
