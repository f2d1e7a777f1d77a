"""Finds the changes that objects bring into a unit of work, which a retry could not repeat."""

import attrs
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import may_have_changed_in_place
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import child_lists
from pragmatic_ddd_sqlalchemy.session.tracking.aggregates import has_events


@attrs.define(eq=False)
class EarlierChanges:
    """The search for such changes in one session.

    Attributes:
        were_found: Whether an object has entered the session with unstored changes.
        examined: The objects that need no such check, because the transaction has had them.
    """

    were_found: bool = False
    examined: set[State] = attrs.field(factory=set)

    def note_attached(self, instance: object) -> None:
        """Record whether an object brings changes from before this transaction."""
        state = instance_state(instance)
        if state.key is not None and state not in self.examined:
            self.were_found |= (
                has_events(instance)
                or any(state.attrs[name].history.has_changes() for name in state.committed_state)
                # The history of a list omits a repeated or copied child.
                or any(listed.key in state.committed_state for listed in child_lists(state.mapper))
                or may_have_changed_in_place(state)
            )
