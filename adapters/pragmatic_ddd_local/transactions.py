"""In-memory transactions whose staged writes become visible atomically on commit."""

import threading
from abc import abstractmethod
from collections.abc import Callable
from typing import Protocol, cast

import attrs

from pragmatic_ddd.domain.callables import (
    synchronous_result,
)
from pragmatic_ddd.errors import UnitOfWorkError


class IStaged(Protocol):
    """The writes of one participant (a store or a repository) in an open transaction."""

    @abstractmethod
    def apply(self) -> None:
        """Make the writes visible. Must not fail."""

    @abstractmethod
    def undo(self) -> None:
        """Revert changes made outside this object. Must not fail."""


@attrs.define(eq=False)
class InMemoryTransaction:
    """One open transaction of one thread.

    Attributes:
        is_doomed: Whether it can only be rolled back.
    """

    is_doomed: bool = attrs.field(default=False, init=False)
    _staged: dict[object, IStaged] = attrs.field(factory=dict, init=False)

    def staged_for[StagedT: IStaged](
        self, participant: object, make: Callable[[], StagedT]
    ) -> StagedT:
        """Return a participant's staged writes, calling ``make`` on first use."""
        if participant not in self._staged:
            self._staged[participant] = make()
        return cast("StagedT", self._staged[participant])  # made by the same participant

    def peek(self, participant: object) -> IStaged | None:
        """Return what a participant has staged, if anything."""
        return self._staged.get(participant)

    def apply(self) -> None:
        """Make all staged writes visible."""
        for staged in self._staged.values():
            staged.apply()

    def undo(self) -> None:
        """Roll back all staged writes."""
        for staged in reversed(self._staged.values()):
            staged.undo()


@attrs.define(eq=False)
class InMemoryTransactionOperations:
    """Runs transactions across the in-memory stores and repositories created with it.

    Transactions in different threads run concurrently and cannot see each other's uncommitted
    writes.

    Attributes:
        lock: Held by participants while they read or change shared state.
    """

    lock: threading.RLock = attrs.field(factory=threading.RLock, init=False, repr=False)
    _local: threading.local = attrs.field(factory=threading.local, init=False, repr=False)
    _open: list[InMemoryTransaction] = attrs.field(factory=list, init=False)

    @property
    def current(self) -> InMemoryTransaction | None:
        """The transaction that this thread has open."""
        return getattr(self._local, "transaction", None)

    @property
    def is_active(self) -> bool:
        return self.current is not None

    def execute[T](self, work: Callable[[], T]) -> T:
        current = self.current
        if current is None:
            return self._execute_outermost(work)
        try:
            return synchronous_result("work", work())
        except BaseException:
            current.is_doomed = True
            raise

    def others(self) -> list[InMemoryTransaction]:
        """Return the open transactions of other threads; hold ``lock`` while using them."""
        return [transaction for transaction in self._open if transaction is not self.current]

    def _execute_outermost[T](self, work: Callable[[], T]) -> T:
        transaction = InMemoryTransaction()
        with self.lock:
            self._open.append(transaction)
        self._local.transaction = transaction
        try:
            result = synchronous_result("work", work())
            self._commit(transaction)
        except BaseException:
            with self.lock:
                transaction.undo()
            raise
        finally:
            self._local.transaction = None
            with self.lock:
                self._open.remove(transaction)
        return result

    def _commit(self, transaction: InMemoryTransaction) -> None:
        if transaction.is_doomed:
            raise UnitOfWorkError(
                "the transaction was rolled back because a nested operation failed"
            )
        with self.lock:
            transaction.apply()
