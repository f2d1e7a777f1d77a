"""Port: where the rows of a read model are written.

Ports of reconciliation: what is needed to compare a read model with its aggregates.

An aggregate's version says which of its changes a view has seen, so that two numbers tell
whether a row is up to date, whatever it holds.
"""

from abc import abstractmethod
from typing import Protocol, TypeVar

ViewT_contra = TypeVar("ViewT_contra", contravariant=True)


class IProjectionMaterializer(Protocol[ViewT_contra]):
    """Writes views of aggregates, in the caller's transaction. Writing is safe in any order.

    Removing is not: it leaves nothing behind that a late view could be compared with. Where one
    may come late, write a view that says that its aggregate is gone, with the version of its end.
    Implementations must pass ``ProjectionMaterializerContract``.
    """

    @abstractmethod
    def materialize(self, view: ViewT_contra, *, version: int) -> bool:
        """Write the view of an aggregate, unless one of the same or a later version is there.

        Events are delivered at least once: whatever comes twice, or late, changes nothing; but a
        view that comes after ``remove`` may be written again.

        Args:
            view: What to write; it names its aggregate.
            version: The aggregate's, of which it is a view, from 1.

        Returns:
            Whether it was written.

        Raises:
            OutboxStoreError: The database failed or refused it; nothing was written.
            TypeError: It is no such view; nothing was written.
            ValueError: The version is below 1.
        """

    @abstractmethod
    def remove(self, aggregate_id: object) -> bool:
        """Delete the view of an aggregate that was deleted; return whether there was one.

        A view that is materialized afterwards is there again, whatever its version. Who makes
        views from events, which may come late, writes one that says that the aggregate is
        deleted instead, with the version of that change.

        Raises:
            OutboxStoreError: The database failed; nothing was deleted.
        """


class IAggregateVersionResolver(Protocol):
    """Knows the versions of aggregates: every ``IRepository`` does."""

    @abstractmethod
    def current_version(self, aggregate_id: object) -> int | None:
        """Return the version that is stored now; ``None`` where there is no such aggregate.

        Raises:
            InfrastructureError: It cannot be found out.
        """


class IReadModelVersionResolver(Protocol):
    """Knows of which versions the views in a read model are.

    Implementations must pass ``ReadModelVersionResolverContract``.
    """

    @abstractmethod
    def version_of(self, aggregate_id: object) -> int | None:
        """Return the version that the read model has seen; ``None`` where it has no view.

        Raises:
            InfrastructureError: It cannot be found out.
        """


class IReadModelResynchronizer(Protocol):
    """Repairs a read model, in a transaction of its own.

    Implementations must pass ``ReadModelResynchronizerContract``.
    """

    @abstractmethod
    def resynchronize(self, aggregate_id: object) -> None:
        """Write the view of the aggregate as it is now, or remove it where there is none.

        A view that is ahead, of a version that the aggregate does not have, is taken back.

        Raises:
            PragmaticError: It did not; the view is as it was.
        """


class IReconcileDedup(Protocol):
    """Keeps many from comparing the same view at the same time. Safe to call from any thread.

    Implementations must pass ``ReconcileDedupContract``.
    """

    @abstractmethod
    def begin(self, read_model: str, aggregate_id: object) -> bool:
        """Say whether nobody has compared it lately; if so, the caller does.

        Of callers at the same time, one hears yes. How long lately is, the implementation says.
        """

    @abstractmethod
    def forget(self, read_model: str, aggregate_id: object) -> None:
        """Let the next caller compare it: the one that began has failed."""
