"""The changed roots that the commit still has to write or check."""

from typing import Self

import attrs

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.state.aliases import Identity, State


@attrs.define(eq=False)
class RootChanges:
    """What the flushes of one transaction or savepoint have found.

    Attributes:
        to_write: Unwritten roots whose children have changed, each with its loaded version.
        unloaded_parents: The parents of changed children, if they were not in the session.
        to_check: The changed roots that have invariants.
    """

    to_write: dict[State, tuple[AggregateRoot, object]] = attrs.field(factory=dict)
    unloaded_parents: dict[Identity, None] = attrs.field(factory=dict)  # an ordered set
    to_check: dict[State, AggregateRoot] = attrs.field(factory=dict)

    def absorb(self, released: Self) -> None:
        for state, changed in released.to_write.items():
            self.to_write.setdefault(state, changed)
        self.unloaded_parents |= released.unloaded_parents
        self.to_check |= released.to_check


@attrs.define(eq=False)
class UncheckedRoots:
    """The roots that a plain session's transaction or savepoint advances without a check.

    Attributes:
        roots: The roots whose children have changed, each with its state if it was loaded.
        parents_to_load: Other parents of changed children, which were not in the session.
        written: The roots that have a new version already. They may have been freed since.
    """

    roots: dict[Identity, State | None] = attrs.field(factory=dict)
    parents_to_load: dict[Identity, None] = attrs.field(factory=dict)  # an ordered set
    written: set[Identity] = attrs.field(factory=set)

    def add(self, roots: dict[Identity, State | None]) -> None:
        """Record roots, and keep the states that are known."""
        for identity, state in roots.items():
            self.roots[identity] = state or self.roots.get(identity)

    def absorb(self, released: Self) -> None:
        self.add(released.roots)
        self.parents_to_load |= released.parents_to_load
        self.written |= released.written


class ExpectedVersions(dict[State, AggregateRoot]):
    """The roots whose ``expect_version`` was called. A reloaded one could have a later version."""
