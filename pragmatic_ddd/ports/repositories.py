"""Port for loading and storing aggregates of one type.

An insert stores version 1. An update increments the version, provided that no other transaction has
changed it. This optimistic lock is what orders the events of an aggregate.
"""

from abc import abstractmethod
from typing import Protocol

from pragmatic_ddd.domain.aggregate import AggregateRoot


class IRepository[AggregateT: AggregateRoot](Protocol):
    """Finds, saves and removes aggregates of one type, inside the caller's transaction.

    Just before an aggregate is written or removed, its ``trigger_data_sync_hook`` is called once.
    Look-ups should also accept the text of an integer or UUID id, as in ``event.aggregate_id``.
    After a ``ConcurrencyError`` the transaction can only be rolled back. Implementations must pass
    ``RepositoryContract``.
    """

    @abstractmethod
    def insert(self, aggregate: AggregateT) -> None:
        """Write a new aggregate, as version 1.

        Raises:
            ConcurrencyError: The store detected a duplicate id; nothing was written.
            OutboxStoreError: The database rejected the insert, for example for a duplicate id;
                nothing was written.
            TypeError: The aggregate has the wrong type for this repository.
            UnitOfWorkError: The aggregate is not new; nothing was written.
        """

    @abstractmethod
    def update(self, aggregate: AggregateT) -> None:
        """Write a loaded aggregate and increment its ``version``, even if nothing changed.

        Raises:
            ConcurrencyError: Another transaction changed or deleted the aggregate;
                nothing was written.
            OutboxStoreError: The database failed or rejected the change; nothing was written.
            TypeError: The aggregate has the wrong type for this repository.
            UnitOfWorkError: The aggregate is new; nothing was written.
        """

    @abstractmethod
    def save(self, aggregate: AggregateT) -> None:
        """``insert`` the aggregate if it ``is_new``, else ``update`` it.

        Raises:
            ConcurrencyError: See ``insert`` and ``update``.
            OutboxStoreError: See ``insert`` and ``update``.
            TypeError: See ``insert`` and ``update``.
        """

    @abstractmethod
    def find_by_id(self, aggregate_id: object) -> AggregateT | None:
        """Return the aggregate, or ``None`` if it does not exist.

        Raises:
            OutboxStoreError: The database failed.
        """

    @abstractmethod
    def remove(self, aggregate: AggregateT) -> None:
        """Delete a loaded aggregate, if the stored version is still the one that was loaded.

        Raises:
            ConcurrencyError: Another transaction changed or deleted the aggregate;
                nothing was deleted.
            OutboxStoreError: The database failed or rejected the change; nothing was deleted.
            TypeError: The aggregate has the wrong type for this repository.
            UnitOfWorkError: The aggregate is new, so there is nothing to delete.
        """

    @abstractmethod
    def exists_by_id(self, aggregate_id: object) -> bool:
        """Return whether the aggregate exists, without loading it.

        Raises:
            OutboxStoreError: The database failed.
        """

    @abstractmethod
    def current_version(self, aggregate_id: object) -> int | None:
        """Return the stored version visible to this transaction, or ``None`` if there is none.

        The version is read from the store, not from a loaded instance, which may be stale.

        Raises:
            OutboxStoreError: The database failed.
        """
