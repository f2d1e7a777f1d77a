"""An in-memory repository."""

import copy
from typing import Any

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.inputs.arguments import check_class, check_type, of_type
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.entity import id_of, lookup_key
from pragmatic_ddd.domain.invariants import check_invariants
from pragmatic_ddd.domain.pending import WORK_UNIT_STATE
from pragmatic_ddd.errors import ConcurrencyError, UnitOfWorkError
from pragmatic_ddd_local.transactions import InMemoryTransaction, InMemoryTransactionOperations


@attrs.define(eq=False)
class InMemoryRepository[AggregateT: AggregateRoot]:
    """Stores aggregates of one type in memory.

    Aggregates are copied when loaded and saved, so a change becomes visible only after it is saved
    and committed. Saving an aggregate that another open transaction has saved raises
    ``ConcurrencyError`` immediately. A database would wait, and fail only if the other commits.

    Attributes:
        aggregate_type: The aggregate class.
        transactions: Runs the transactions that writes join.
    """

    aggregate_type: type[AggregateT]
    transactions: InMemoryTransactionOperations = attrs.field(
        validator=of_type(InMemoryTransactionOperations)
    )
    _stored: dict[object, AggregateT] = attrs.field(factory=dict, init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        check_class("aggregate_type", self.aggregate_type, AggregateRoot)

    def insert(self, aggregate: AggregateT) -> None:
        self._check_type(aggregate)
        if not aggregate.is_new:
            raise UnitOfWorkError(f"{self._describe(aggregate)} is already stored: use update()")
        self.transactions.execute(lambda: self._save(aggregate))

    def update(self, aggregate: AggregateT) -> None:
        self._check_loaded(aggregate)
        self.transactions.execute(lambda: self._save(aggregate))

    def save(self, aggregate: AggregateT) -> None:
        self._check_type(aggregate)
        if aggregate.is_new:
            self.insert(aggregate)
        else:
            self.update(aggregate)

    def find_by_id(self, aggregate_id: object) -> AggregateT | None:
        with self.transactions.lock:
            found = self._seen(aggregate_id)
            return None if found is None else _copy(found)

    def remove(self, aggregate: AggregateT) -> None:
        self._check_loaded(aggregate)
        self.transactions.execute(lambda: self._remove(aggregate))

    def exists_by_id(self, aggregate_id: object) -> bool:
        return self.current_version(aggregate_id) is not None

    def current_version(self, aggregate_id: object) -> int | None:
        with self.transactions.lock:
            found = self._seen(aggregate_id)
            return None if found is None else found.version

    def _save(self, aggregate: AggregateT) -> None:
        aggregate.trigger_data_sync_hook()
        with self.transactions.lock:
            self._check_version(aggregate)
            check_invariants(aggregate)
            self._writes().save(aggregate)

    def _remove(self, aggregate: AggregateT) -> None:
        aggregate.trigger_data_sync_hook()
        with self.transactions.lock:
            self._check_version(aggregate)
            self._writes().remove(aggregate)

    def _writes(self) -> _StagedAggregates[AggregateT]:
        transaction = self.transactions.current
        assert transaction is not None  # noqa: S101  # execute() has opened one
        return transaction.staged_for(self, lambda: _StagedAggregates(self._stored))

    def _check_loaded(self, aggregate: AggregateT) -> None:
        self._check_type(aggregate)
        if aggregate.is_new:
            raise UnitOfWorkError(f"{self._describe(aggregate)} is new: insert() it first")

    def _check_type(self, aggregate: AggregateT) -> None:
        check_type("aggregate", aggregate, self.aggregate_type)
        if not hasattr(aggregate, "version"):
            name = type(aggregate).__name__
            raise TypeError(f"aggregate: {name} is mapped without a version: add Versioned to it")

    def _check_version(self, aggregate: AggregateT) -> None:
        key, name = lookup_key(id_of(aggregate)), self._describe(aggregate)
        for other in self.transactions.others():
            if key in self._staged_in(other):
                raise ConcurrencyError(f"another transaction is changing {name}")
        stored = self._seen(key)
        version = 0 if stored is None else stored.version
        expected = aggregate.old_version  # a mapped version is None until it is set
        if version != expected:
            raise ConcurrencyError(
                f"{name} is stored at version {version}, not {expected}: reload and retry"
            )

    def _seen(self, aggregate_id: object) -> AggregateT | None:
        """Return the aggregate as written by the current transaction, or else as committed."""
        key, staged = lookup_key(aggregate_id), self._staged_in(self.transactions.current)
        return staged[key] if key in staged else self._stored.get(key)

    def _staged_in(
        self, transaction: InMemoryTransaction | None
    ) -> dict[object, AggregateT | None]:
        staged = None if transaction is None else transaction.peek(self)
        return staged.writes if isinstance(staged, _StagedAggregates) else {}

    def _describe(self, aggregate: AggregateT) -> str:
        return f"{self.aggregate_type.__name__} {short_repr(id_of(aggregate))}"


@attrs.define(eq=False)
class _StagedAggregates[AggregateT: AggregateRoot]:
    """One transaction's writes, by aggregate id. ``None`` marks a removal."""

    stored: dict[object, AggregateT]
    writes: dict[object, AggregateT | None] = attrs.field(factory=dict, init=False)
    _versions: list[tuple[AggregateT, int]] = attrs.field(factory=list, init=False)

    def save(self, aggregate: AggregateT) -> None:
        self._versions.append((aggregate, aggregate.version))
        aggregate.version = aggregate.new_version
        self.writes[lookup_key(id_of(aggregate))] = _copy(aggregate)

    def remove(self, aggregate: AggregateT) -> None:
        self.writes[lookup_key(id_of(aggregate))] = None

    def apply(self) -> None:
        for key, aggregate in self.writes.items():
            if aggregate is None:
                self.stored.pop(key, None)
            else:
                self.stored[key] = aggregate

    def undo(self) -> None:
        for aggregate, version in reversed(self._versions):
            aggregate.version = version


def _copy[AggregateT: AggregateRoot](aggregate: AggregateT) -> AggregateT:
    """Copy an aggregate, excluding unit of work state such as collected events."""
    copied = object.__new__(type(aggregate))
    state: Any = object.__getstate__(aggregate)  # a pair if it has slots, as pydantic models do
    fields, slots = state if isinstance(state, tuple) else (state, {})
    fields = {name: value for name, value in fields.items() if name not in WORK_UNIT_STATE}
    # The ORM's instance state and the children refer back to the aggregate.
    fields, slots = copy.deepcopy((fields, slots), {id(aggregate): copied})
    vars(copied).update(fields)
    for name, value in slots.items():
        object.__setattr__(copied, name, value)
    return copied
