"""Makes it cheap to compare many unchanged objects with their snapshots at every flush.

Most of a comparison's time is overhead for each value. So the values of a group of objects are
pickled together. If that pickle and the snapshots are the same as when the group was last found
unchanged, it is still unchanged.
"""

from collections.abc import Sequence
from typing import Any

import attrs

from pragmatic_ddd_sqlalchemy.session.in_place.fingerprints import fingerprint
from pragmatic_ddd_sqlalchemy.session.in_place.snapshots import (
    may_have_changed_in_place,
    mutable_attributes,
    snapshots_of,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State

_GROUP_SIZE = 32


class _ComparisonGroup:
    """Some objects, with one entry in each list for each of their mutable attributes."""

    def __init__(self, states: list[State]) -> None:
        self.states = states
        self._names: list[str] = []
        self._owners: list[State] = []
        self._values: list[dict[str, Any]] | None = None
        self._snapshots: list[dict[str, Any]] = []
        self._verified: object = None
        for state in states:
            cls: type = state.class_
            mutable = mutable_attributes(cls)
            for name in () if mutable is None else (*mutable.columns, *mutable.composites):
                self._names.append(name)
                self._owners.append(state)
                self._snapshots.append(snapshots_of(state))

    def release_values(self) -> None:
        self._values = None

    def is_unchanged(self) -> bool:
        if self._values is None:
            self._values = [state.dict for state in self._owners]
        pickled = fingerprint(list(map(dict.get, self._values, self._names, strict=True)))
        inputs = pickled, list(map(dict.get, self._snapshots, self._names, strict=True))
        if inputs == self._verified:
            return True
        if pickled is None or any(state.modified for state in self.states):
            return False
        if any(map(may_have_changed_in_place, self.states)):
            return False
        self._verified = inputs
        return True


@attrs.define(eq=False)
class ComparisonCache:
    """The groups of one session. They refer to the objects' values until those are released."""

    _groups: dict[int, _ComparisonGroup] = attrs.field(factory=dict)

    def candidates(self, states: list[State]) -> Sequence[State]:
        """Leave out objects that are known to be unchanged."""
        end = len(states) - len(states) % _GROUP_SIZE
        found = []
        for start in range(0, end, _GROUP_SIZE):
            members = states[start : start + _GROUP_SIZE]
            group = self._groups.get(start)
            if group is None or group.states != members:
                group = _ComparisonGroup(members)
                self._groups[start] = group
            if not group.is_unchanged():
                found += members
        return found + states[end:]

    def release_values(self) -> None:
        """Let Python free the objects, but remember the groups for the next transaction."""
        for group in self._groups.values():
            group.release_values()

    def clear(self) -> None:
        """Forget the groups."""
        self._groups.clear()
