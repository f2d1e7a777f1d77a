"""Ports for writing read models and reconciling them with their aggregates.

Each view records the aggregate version that it reflects. Comparing the two versions shows whether a
view is up to date, regardless of its content.
"""

from abc import abstractmethod
from typing import Protocol


class IProjectionMaterializer[ViewT](Protocol):
    """Writes views of aggregates in the caller's transaction.

    Writes are safe in any order, but removals are not; see ``remove``. Implementations must pass
    ``ProjectionMaterializerContract``.
    """

    @abstractmethod
    def materialize(self, view: ViewT, *, version: int) -> bool:
        """Write an aggregate's view, unless the same or a later version is already stored.

        Events are delivered at least once, so duplicate and late writes are ignored. A write after
        ``remove`` may recreate the view.

        Args:
            view: The view, which includes its aggregate's id.
            version: The aggregate version that the view reflects, starting at 1.

        Returns:
            Whether it was written.

        Raises:
            OutboxStoreError: The database failed or rejected the view. Nothing was written.
            TypeError: The view has the wrong type. Nothing was written.
            ValueError: The version is below 1.
        """

    @abstractmethod
    def remove(self, aggregate_id: object) -> bool:
        """Delete the view of a deleted aggregate, and return whether it existed.

        No version remains to compare with, so a later ``materialize`` recreates the view. If events
        can arrive late, write a tombstone view with the version of the deletion instead.

        Raises:
            OutboxStoreError: The database failed; nothing was deleted.
        """


class IAggregateVersionResolver(Protocol):
    """Looks up aggregate versions. Every ``IRepository`` implements it."""

    @abstractmethod
    def current_version(self, aggregate_id: object) -> int | None:
        """Return the stored version, or ``None`` if the aggregate does not exist.

        Raises:
            InfrastructureError: The version cannot be read.
        """


class IReadModelVersionResolver(Protocol):
    """Looks up the versions of a read model's views.

    Implementations must pass ``ReadModelVersionResolverContract``.
    """

    @abstractmethod
    def version_of(self, aggregate_id: object) -> int | None:
        """Return the aggregate version that the view reflects, or ``None`` without a view.

        Raises:
            InfrastructureError: The version cannot be read.
        """


class IReadModelResynchronizer(Protocol):
    """Repairs a read model in a separate transaction.

    Implementations must pass ``ReadModelResynchronizerContract``.
    """

    @abstractmethod
    def resynchronize(self, aggregate_id: object) -> None:
        """Rebuild the view from the aggregate, or remove it if the aggregate does not exist.

        This also replaces a view whose version is ahead of the aggregate's.

        Raises:
            PragmaticError: The repair failed, and the view is unchanged.
        """


class IReconcileDedup(Protocol):
    """Prevents concurrent reconciliation of the same view. Thread-safe.

    Implementations must pass ``ReconcileDedupContract``.
    """

    @abstractmethod
    def begin(self, read_model: str, aggregate_id: object) -> bool:
        """Return ``True`` if the view was not reconciled recently and the caller should do so.

        Only one concurrent caller gets ``True``. The implementation defines the time window.
        """

    @abstractmethod
    def forget(self, read_model: str, aggregate_id: object) -> None:
        """Allow the next caller to reconcile the view after a failed attempt."""
