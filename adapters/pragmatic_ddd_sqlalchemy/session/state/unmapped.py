"""The aggregates in a transaction that SQLAlchemy does not map.

A hand-written repository stores their state, and the session stores their events. The session
cannot see those writes, so it relies on the version: a repository advances it with each write. An
aggregate that still has the version at which it collected its last event has not been saved since.

A rollback returns an aggregate to the state in which it was first added, with the events that it
had then and its old version, so another unit of work can save it. If the database generates its id,
the repository must flush and copy the id to it, for ``collect_event_later``.
"""

from collections.abc import Iterator
from typing import Any

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain import AggregateRoot, DomainEvent
from pragmatic_ddd.domain.checkpoint import Checkpoint
from pragmatic_ddd.domain.entity import id_of, is_identified_by
from pragmatic_ddd.domain.invariants import has_invariants
from pragmatic_ddd.domain.pending import (
    forget_operations,
    note_tracked,
    observe_collection,
    pending_state,
)
from pragmatic_ddd.domain.scheduling import TimerRequest
from pragmatic_ddd.domain.typed_ids import id_spellings, id_text
from pragmatic_ddd.errors import ConcurrencyError, ForeignEventError, UnitOfWorkError
from pragmatic_ddd.ports import IRepository


@attrs.define(eq=False)
class UnmappedAggregate:
    """An aggregate's part in a transaction.

    Attributes:
        aggregate: The aggregate.
        checkpoint: What a rollback of the innermost savepoint, or the transaction, restores.
        outer: This entry as it was before that savepoint, if it existed.
        repository: The repository with which it was registered.
        is_removed: Whether it has been deleted.
        saved_count: How many events it had when a unit of work last called the repository.
        built: During a commit, its events and timers, with deferred events evaluated.
    """

    aggregate: AggregateRoot
    checkpoint: Checkpoint
    outer: UnmappedAggregate | None = None
    repository: IRepository[Any] | None = None  # Any: the class of the aggregate
    is_removed: bool = False
    saved_count: int = 0
    built: list[DomainEvent | TimerRequest] = attrs.field(factory=list)

    @property
    def events(self) -> list[DomainEvent]:
        """The built events, without the timers."""
        return [item for item in self.built if isinstance(item, DomainEvent)]

    @property
    def version(self) -> int:
        """The version of its events, or 0 if the repository has not advanced it."""
        at_first_event, _ = pending_state(self.aggregate).versions
        version = self.aggregate.old_version
        return version if version > at_first_event else 0

    def save(self) -> None:
        """Write it through its repository. Without one, the application does that."""
        if self.repository is not None and not self.is_removed:
            self.repository.save(self.aggregate)
            self.saved_count = len(self.aggregate.triggered_events)

    def remove(self) -> None:
        """Delete it through its repository. Without one, the application does that."""
        if self.is_removed:
            return
        self.is_removed = True
        if self.repository is not None:
            version = self.aggregate.old_version
            self.repository.remove(self.aggregate)
            self.saved_count = len(self.aggregate.triggered_events)
            if version:  # the removal's events follow all earlier ones
                self.aggregate.version = version + 1

    def build(self, *, has_connected: bool) -> None:
        """Build its deferred events, and check that it was saved after its last event."""
        aggregate = self.aggregate
        self.built = [
            item if isinstance(item, DomainEvent | TimerRequest) else item()
            for item in aggregate.triggered_events.mark()
        ]
        if not self._is_saved(has_connected=has_connected):
            raise UnitOfWorkError(
                f"{_describe(aggregate)} is not mapped, and no repository has saved it on this "
                f"session since its last event (its version is {aggregate.old_version}). Map it "
                "with map_aggregate or a declarative base. With your own repository, save or "
                "delete it before the commit, and set aggregate.version = aggregate.new_version "
                "after each write. Or call work.register(aggregate, repository=...)"
            )
        for event in self.events:
            if not is_identified_by(aggregate, event.aggregate_id):
                raise ForeignEventError(
                    aggregate.aggregate_name, id_of(aggregate), event.event_type, event.aggregate_id
                )

    def _is_saved(self, *, has_connected: bool) -> bool:
        pending = pending_state(self.aggregate)
        if not has_connected:
            return False
        if not pending.events:
            return True
        version = self.aggregate.old_version
        _, at_last_event = pending.versions
        # Without a version there is no evidence either way, and the writer warns.
        return not version or version > at_last_event or len(pending.events) == self.saved_count


@attrs.define(eq=False)
class UnmappedAggregates:
    """The unmapped aggregates of one transaction, in the order in which they were added."""

    _entries: dict[int, UnmappedAggregate] = attrs.field(factory=dict)

    def __iter__(self) -> Iterator[UnmappedAggregate]:
        return iter(list(self._entries.values()))

    @property
    def has_events(self) -> bool:
        """Whether any of them has an event or a timer to store."""
        return any(entry.aggregate.triggered_events for entry in self._entries.values())

    def entry_of(self, aggregate: AggregateRoot) -> UnmappedAggregate | None:
        """Return the entry of an instance, if it is tracked."""
        return self._entries.get(id(aggregate))

    def find[AggregateT: AggregateRoot](
        self, aggregate_type: type[AggregateT], aggregate_id: object
    ) -> AggregateT | None:
        """Return the instance with this id that was added last, unless it was removed."""
        wanted = id_text(aggregate_id)
        for entry in reversed(self._entries.values()):
            aggregate = entry.aggregate
            if isinstance(aggregate, aggregate_type) and wanted in id_spellings(id_of(aggregate)):
                return None if entry.is_removed else aggregate
        return None

    def track(self, aggregate: AggregateRoot) -> UnmappedAggregate:
        """Return an aggregate's entry, which the first call creates."""
        if id(aggregate) not in self._entries:
            entry = UnmappedAggregate(aggregate, Checkpoint(aggregate))
            self._entries[id(aggregate)] = entry
            observe_collection(aggregate, _already_tracked)
            note_tracked(aggregate)
        return self._entries[id(aggregate)]

    def to_check(self) -> list[AggregateRoot]:
        """Return those with invariants that the innermost transaction has added or changed.

        An instance is left out if the aggregate was loaded again, and then saved or removed.
        """
        instances: dict[tuple[type, str], list[UnmappedAggregate]] = {}
        for entry in self:
            if has_invariants(entry.aggregate):
                key = type(entry.aggregate), id_text(id_of(entry.aggregate))
                if entry.is_removed:
                    instances.pop(key, None)
                else:
                    instances.setdefault(key, []).append(entry)
        aggregates = []
        for entries in instances.values():
            latest = max(entry.aggregate.old_version for entry in entries)
            for entry in entries:
                is_changed = entry.outer is None or entry.checkpoint.has_changed()
                if is_changed and entry.aggregate.old_version == latest:
                    aggregates.append(entry.aggregate)
        return aggregates

    def begin_savepoint(self) -> None:
        """Take the checkpoints that a rollback of the new savepoint restores."""
        for entry in self:
            entry.outer = attrs.evolve(entry)
            entry.checkpoint = Checkpoint(entry.aggregate)

    def release_savepoint(self) -> None:
        """Make the changes of the innermost savepoint part of the enclosing one."""
        for entry in self:
            if entry.outer is not None:
                entry.checkpoint = entry.outer.checkpoint
                entry.outer = entry.outer.outer

    def roll_back(self) -> None:
        """Undo the innermost savepoint or, without one, the transaction."""
        for entry in self:
            aggregate = entry.aggregate
            entry.checkpoint.restore()
            if entry.outer is not None:
                entry.is_removed = entry.outer.is_removed
                entry.saved_count = entry.outer.saved_count
                continue
            del self._entries[id(aggregate)]
            observe_collection(aggregate, None)
            if aggregate.triggered_events:  # it may have been saved before it was added
                aggregate.version, _ = pending_state(aggregate).versions
        self.release_savepoint()

    def build(self, *, has_connected: bool) -> list[UnmappedAggregate]:
        """Build the events, and return the entries in the order in which to store them.

        A repository without an identity map returns a new instance for each load.

        Raises:
            ConcurrencyError: Two instances of one aggregate were saved with the same version.
            ForeignEventError: An aggregate's id was changed after it raised an event.
            UnitOfWorkError: An aggregate was not saved after its last event.
        """
        instances: dict[tuple[str, str], list[UnmappedAggregate]] = {}
        for entry in self:
            entry.build(has_connected=has_connected)
            key = entry.aggregate.aggregate_name, id_text(id_of(entry.aggregate))
            instances.setdefault(key, []).append(entry)
        for entries in instances.values():
            if any(entry.is_removed for entry in entries):
                continue  # the versions of a recreated aggregate start again
            entries.sort(key=lambda entry: entry.aggregate.old_version)
            versions = [entry.version for entry in entries if entry.built and entry.version]
            if len(set(versions)) < len(versions):
                raise ConcurrencyError(
                    f"two instances of {_describe(entries[0].aggregate)} were saved with the same "
                    "version: load it once, and check the version in the repository's UPDATE"
                )
        return [entry for entries in instances.values() for entry in entries]

    def forget_stored_events(self) -> None:
        """Clear what the transaction has committed, and stop tracking."""
        for entry in self:
            entry.aggregate.triggered_events.drop_first(len(entry.built))
            forget_operations(entry.aggregate)
            observe_collection(entry.aggregate, None)
        self._entries.clear()


def _already_tracked(_: AggregateRoot) -> None:
    """Do nothing. An aggregate without an observer would be reported as untracked."""


def _describe(aggregate: AggregateRoot) -> str:
    return f"{type(aggregate).__name__} {short_repr(id_of(aggregate))}"
