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
