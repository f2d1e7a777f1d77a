"""Ports for executing commands on aggregates.

A command either creates or updates an aggregate::

    command ──factory──▶ new aggregate ──────┐
    command ──updater──▶ changed aggregate ──┴──▶ executor: logic ──▶ rules ──▶ store, publish
"""

from abc import abstractmethod
from collections.abc import Callable
from typing import Protocol

from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.rules import IRuleValidator
from pragmatic_ddd.ports.repositories import IRepository
from pragmatic_ddd.ports.unit_of_work import DryRunResult, IUnitOfWork


class EntityFactory[CommandT, AggregateT: AggregateRoot](Protocol):
    """Creates an aggregate from a command. Usually a function or a class method."""

    @abstractmethod
    def __call__(self, command: CommandT, /) -> AggregateT:
        """Return a new aggregate.

        Raises:
            DomainError: The command violates a business rule.
        """


class EntityUpdater[AggregateT: AggregateRoot, CommandT](Protocol):
    """Applies a command to an aggregate. Usually a function or a method of the aggregate."""

    @abstractmethod
    def __call__(self, aggregate: AggregateT, command: CommandT, /) -> None:
        """Change the aggregate.

        Raises:
            DomainError: The command violates a business rule.
        """


class IEntityPropertyResolver[CommandT, ValueT](Protocol):
    """Calculates one property of an aggregate from a command; factories and updaters share it.

    Usually a function. Use ``functools.singledispatch`` to support several command types.
    """

    @abstractmethod
    def __call__(self, command: CommandT, /) -> ValueT:
        """Return the value of the property."""


class ICommandExecutor(Protocol):
    """Executes one command on one aggregate in a separate unit of work. Thread-safe."""

    @abstractmethod
    def execute[AggregateT: AggregateRoot](
        self,
        aggregate: AggregateT | Callable[[IUnitOfWork], AggregateT],
        logic: Callable[[AggregateT], object] | None = None,
        *,
        rule: IRuleValidator[AggregateT] | None = None,
        repository: IRepository[AggregateT] | None = None,
    ) -> AggregateT:
        """Run the logic, check the rules, store the aggregate and publish its events.

        Args:
            aggregate: A new aggregate, or a function that loads or creates one in the unit of work.
            logic: A function that modifies the aggregate.
            rule: The rules to check.
            repository: The repository that saves the aggregate. See ``IUnitOfWork.register``.

        Returns:
            The aggregate as it was stored.

        Raises:
            AggregateNotFoundError: The aggregate does not exist. Nothing was stored.
            Exception: See ``IUnitOfWork.commit``.
        """

    @abstractmethod
    def try_execute[AggregateT: AggregateRoot](
        self,
        aggregate: AggregateT | Callable[[IUnitOfWork], AggregateT],
        logic: Callable[[AggregateT], object] | None = None,
        *,
        rule: IRuleValidator[AggregateT] | None = None,
        repository: IRepository[AggregateT] | None = None,
    ) -> DryRunResult:
        """Perform a dry run of ``execute``, without storing or sending anything.

        A loaded aggregate is left as described in ``IUnitOfWork.try_commit``, and its unit of work
        is closed. Reload it before reading it.

        Raises:
            AggregateNotFoundError: The aggregate does not exist.
            Exception: See ``IUnitOfWork.try_commit``.
        """
