"""The unit of work without an outbox: what it publishes after its commit may be lost.

For events that may be: a cache to refresh, a page to redraw; and for steps on the way to an outbox.
"""

import copy
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar

import attrs

from pragmatic_ddd.application.arguments import (
    check_class,
    check_synchronous_methods,
    check_type,
    implements,
    of_type,
    safe_repr,
)
from pragmatic_ddd.application.registered_work import RegisteredWork, Registration
from pragmatic_ddd.domain.aggregate import (
    AggregateRoot,
    EventsMark,
    forget_operations,
    pull_broken_rules,
)
from pragmatic_ddd.domain.entity import id_of, is_identified_by
from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.rules import IRuleValidator
from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    BrokenRuleAggregateError,
    ForeignEventError,
    UnitOfWorkError,
)
from pragmatic_ddd.ports.events import IEventPublisher
from pragmatic_ddd.ports.repositories import IRepository
from pragmatic_ddd.ports.transactions import ITransactionOperations
from pragmatic_ddd.ports.unit_of_work import DryRunResult

AggregateT = TypeVar("AggregateT", bound=AggregateRoot)
_logger = logging.getLogger(__name__)


@attrs.define(eq=False)
class ChangeSet:
    """Aggregates of one unit of work, and how each is saved.

    Attributes:
        repositories: By aggregate class; a subclass uses its nearest base's.

    Raises:
        TypeError: The repositories are no mapping.
    """

    # Of each type its own.
    repositories: Mapping[type[AggregateRoot], IRepository[Any]] = attrs.field(
        validator=of_type(Mapping)
    )
    _loaded: dict[tuple[int, object], AggregateRoot] = attrs.field(factory=dict, init=False)
    _to_save: list[AggregateRoot] = attrs.field(factory=list, init=False)
    _to_remove: list[AggregateRoot] = attrs.field(factory=list, init=False)
    _registered: RegisteredWork = attrs.field(factory=RegisteredWork, init=False)
    _befores: "list[_Before]" = attrs.field(factory=list, init=False)
    _ended: bool = attrs.field(default=False, init=False)

    def get(self, aggregate_type: type[AggregateT], aggregate_id: object) -> AggregateT:
        """Return the aggregate with that id; the same instance each time."""
        self.check_open()
        check_class("aggregate_type", aggregate_type, AggregateRoot)
        for added in self._to_save:
            if isinstance(added, aggregate_type) and id_of(added) == aggregate_id:
                return added
        repository = self._repository(aggregate_type)
        key = (id(repository), aggregate_id)  # the same one, by whatever class it is asked for
        found = self._loaded.get(key)
        if found is None:
            found = repository.find_by_id(aggregate_id)
        if not isinstance(found, aggregate_type):
            raise AggregateNotFoundError(aggregate_type.aggregate_name, aggregate_id)
        self._loaded[key] = found
        return found

    def add(self, aggregate: AggregateRoot) -> None:
        """Have an aggregate saved: a new one, or one that was changed silently."""
        self.check_open()
        check_type("aggregate", aggregate, AggregateRoot)
        self._repository(type(aggregate))
        self._have_saved(aggregate)

    def remove(self, aggregate: AggregateRoot) -> None:
        """Have a loaded aggregate removed."""
        self.check_open()
        check_type("aggregate", aggregate, AggregateRoot)
        if aggregate.is_new:
            raise UnitOfWorkError(
                f"{safe_repr(id_of(aggregate))} is new: there is nothing to remove"
            )
        self._repository(type(aggregate))
        self._to_remove.append(aggregate)

    def register(self, registration: Registration[AggregateT]) -> None:
        """Have an aggregate changed, checked and saved."""
        self.check_open()
        if registration.repository is None:
            self._repository(type(registration.aggregate))
        self._registered.register(registration)
        self._have_saved(registration.aggregate)

    def check_open(self) -> None:
        """Refuse whatever comes after the end.

        Raises:
            UnitOfWorkError: It has ended.
        """
        if self._ended:
            raise UnitOfWorkError("this unit of work has ended: make a new one for the next change")

    def end(self) -> None:
        """End: whoever goes on is refused.

        Raises:
            UnitOfWorkError: It has ended before.
        """
        self.check_open()
        self._ended = True

    def run(self) -> None:
        """Run what is registered, and note what to go back to should saving fail.

        Raises:
            DomainError: A logic has refused, or rules are broken, noted ones among them.
        """
        self._registered.run()
        self._refuse_broken()
        loaded = [one for one in self._loaded.values() if len(one.triggered_events)]
        changed = _each_once(*self._to_save, *loaded, *self._to_remove)
        self._befores = [_Before(one, one.version, one.triggered_events.mark()) for one in changed]

    def try_run(self) -> DryRunResult:
        """Run what is registered on copies."""
        copies: dict[int, Any] = {}  # one for all: an aggregate that is registered twice is one
        return self._registered.try_run(lambda aggregate: copy.deepcopy(aggregate, copies))

    def save(self) -> Iterator[tuple[AggregateRoot, list[DomainEvent]]]:
        """Save or remove each changed aggregate; yield it with the events of its version."""
        given = {id(one): repository for one, repository in self._registered.to_save()}
        removed = {id(one) for one in self._to_remove}
        for before in self._befores:
            aggregate = before.aggregate
            repository = given.get(id(aggregate))
            if repository is None:
                repository = self._repository(type(aggregate))
            if id(aggregate) in removed:
                repository.remove(aggregate)
                aggregate.version += 1  # a change as any other, whose events come after the last
            else:
                repository.save(aggregate)
            yield aggregate, _drain_own_events(aggregate)

    def forget(self) -> None:
        """Forget operations and broken rules of what is stored."""
        for before in self._befores:
            forget_operations(before.aggregate)
            pull_broken_rules(before.aggregate)

    def undo(self) -> None:
        """Take saving back: new aggregates keep events and operations, loaded ones drop them."""
        for before in self._befores:
            before.restore()
        self._drop_loaded()

    def roll_back(self) -> None:
        """End without saving, if it has not ended: loaded aggregates drop their events."""
        if not self._ended:
            self._ended = True
            self._drop_loaded()

    def _refuse_broken(self) -> None:
        aggregates = _each_once(*self._loaded.values(), *self._to_save, *self._to_remove)
        noted = [broken for one in aggregates for broken in pull_broken_rules(one)]
        if noted:
            raise BrokenRuleAggregateError([broken.error() for broken in noted])

    def _drop_loaded(self) -> None:
        added = [one for one in self._to_save if not one.is_new]
        for aggregate in (*self._loaded.values(), *added, *self._to_remove):
            aggregate.clear_work_unit_state()

    def _have_saved(self, aggregate: AggregateRoot) -> None:
        if not any(one is aggregate for one in self._to_save):
            self._to_save.append(aggregate)

    def _repository(self, aggregate_type: type[AggregateRoot]) -> IRepository[Any]:
        for base in aggregate_type.__mro__:
            if base in self.repositories:
                check_synchronous_methods("repository", self.repositories[base], IRepository)
                return self.repositories[base]
        raise UnitOfWorkError(f"no repository is wired for {aggregate_type.__qualname__}")


def _drain_own_events(aggregate: AggregateRoot) -> list[DomainEvent]:
    """Reject events collected under another id, such as those of the original of a copy."""
    events = aggregate.triggered_events.drain()
    for event in events:
        if not is_identified_by(aggregate, event.aggregate_id):
            raise ForeignEventError(
                aggregate.aggregate_name, id_of(aggregate), event.event_type, event.aggregate_id
            )
    return events


def _each_once(*aggregates: AggregateRoot) -> list[AggregateRoot]:
    return list({id(one): one for one in aggregates}.values())


@attrs.frozen
class _Before:
    """What an aggregate was before it was saved, to go back to if that fails."""

    aggregate: AggregateRoot
    version: int
    events: EventsMark

    def restore(self) -> None:
        self.aggregate.version = self.version
        self.aggregate.triggered_events.reset(self.events)


@attrs.define(kw_only=True, eq=False)
class RepositoryUnitOfWork:
    """Gathers what one transaction is to save. How it commits is its subclasses' part.

    Attributes:
        transactions: Where the local transaction comes from; the repositories must join it.
        repositories: By aggregate class; a subclass uses its nearest base's.
    """

    transactions: ITransactionOperations = attrs.field(validator=implements(ITransactionOperations))
    # Of each type its own.
    repositories: Mapping[type[AggregateRoot], IRepository[Any]] = attrs.field(
        validator=of_type(Mapping)
    )
    _changes: ChangeSet = attrs.field(init=False)

    @_changes.default
    def _new_changes(self) -> ChangeSet:
        return ChangeSet(self.repositories)

    def get(self, aggregate_type: type[AggregateT], aggregate_id: object) -> AggregateT:
        """Return the aggregate with that id; the same instance each time.

        Raises:
            AggregateNotFoundError: There is none.
            TypeError: It is no class of aggregates.
            UnitOfWorkError: It has ended.
        """
        return self._changes.get(aggregate_type, aggregate_id)

    def add(self, aggregate: AggregateRoot) -> None:
        """Have an aggregate saved by ``commit``: a new one, or one that was changed silently.

        Raises:
            TypeError: It is no aggregate.
            UnitOfWorkError: It has ended, or has no repository for it.
        """
        self._changes.add(aggregate)

    def remove(self, aggregate: AggregateRoot) -> None:
        """Have ``commit`` remove a loaded aggregate from its repository; its events stay.

        Raises:
            TypeError: It is no aggregate.
            UnitOfWorkError: It has ended, or has no repository for it; or it is new.
        """
        self._changes.remove(aggregate)

    def register(
        self,
        aggregate: AggregateT,
        *,
        rule: IRuleValidator[AggregateT] | None = None,
        repository: IRepository[AggregateT] | None = None,
        logic: Callable[[AggregateT], object] | None = None,
    ) -> None:
        """Have ``commit`` run logic on an aggregate, check its rules, and save it.

        Raises:
            TypeError: Something else was given than is asked for.
            UnitOfWorkError: It has ended, or has no repository for it.
        """
        self._changes.register(
            Registration(aggregate=aggregate, rule=rule, repository=repository, logic=logic)
        )

    def try_commit(self) -> DryRunResult:
        """Run logic and rules on copies, and end: aggregates, database and broker are untouched.

        Raises:
            UnitOfWorkError: It has ended.
        """
        self._changes.end()
        return self._changes.try_run()

    def rollback(self) -> None:
        """Undo everything: loaded aggregates drop their events, new ones keep them."""
        self._changes.roll_back()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.rollback()


@attrs.define(kw_only=True, eq=False)
class UnitOfWork(RepositoryUnitOfWork):
    """Saves what it has loaded or was given, and publishes the events right after the commit.

    A process that dies in between, or a broker that is down, loses them; that is logged, as far
    as it can be. Use ``OutboxUnitOfWork`` where an event must not be lost.

    Attributes:
        transactions: Where the local transaction comes from; the repositories must join it.
        publisher: Told of the events after the commit, one by one, in their order.
        repositories: By aggregate class; a subclass uses its nearest base's.

    Raises:
        TypeError: Something else was given than is asked for.
    """

    publisher: IEventPublisher = attrs.field(validator=implements(IEventPublisher))

    def commit(self) -> None:
        """Save the aggregates in one transaction, then publish their events.

        After the first event that cannot be published none is tried: they would overtake it.

        Raises:
            ConcurrencyError: Somebody else changed one of the aggregates; nothing was stored.
            DomainError: Logic has refused, or rules are broken; nothing was stored.
            OutboxStoreError: Nothing was stored, unless the connection was lost in the commit.
            UnitOfWorkError: It has ended; or a transaction is open around it, whose commit, after
                which the events could be published, it would not see. Nothing was stored.
        """
        self._changes.check_open()
        if self.transactions.is_active:
            raise UnitOfWorkError(
                "a unit of work that publishes after its commit joins no open transaction"
            )
        self._changes.end()
        try:
            self._changes.run()
            events = self.transactions.execute(self._save)
        except BaseException:
            self._changes.undo()
            raise
        self._changes.forget()
        self._publish(events)

    def _save(self) -> list[DomainEvent]:
        return [
            event.placed_at(aggregate.version, index)
            for aggregate, events in self._changes.save()
            for index, event in enumerate(events)
        ]

    def _publish(self, events: Sequence[DomainEvent]) -> None:
        for position, event in enumerate(events):
            try:
                self.publisher.publish(event)
            except Exception:  # what is committed stands: the caller must not do it again
                _logger.exception(
                    "events are lost, for want of an outbox: %s",
                    ", ".join(lost.event_id for lost in events[position:]),
                )
                return
