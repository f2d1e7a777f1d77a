"""Finds out whether a program can still change a value without the object that has loaded it."""

import datetime as dt
import gc
import sys
import types

from pragmatic_ddd_sqlalchemy.session.in_place.fingerprints import IMMUTABLE, WEAK

_SCALARS = frozenset({str, int, float, bool, type(None)})  # faster to test than the rest
_NEVER_CHANGED = (*IMMUTABLE, *WEAK, frozenset, dt.tzinfo, type, types.FunctionType)


def has_other_references(values: list[object], shared: set[int]) -> bool:
    """Return whether a mutable part of some values has more than one reference.

    Args:
        values: Values that one object refers to. This overwrites the list, which would count too.
        shared: The ``id()`` of the instances that earlier calls have found, which this extends. One
            that several rows refer to, such as a password hasher, is not part of any of them.
    """
    while values:
        values[:] = [part for part in values if _can_change(part) and id(part) not in shared]
        if most_references(values) > 1:
            shared.update(id(part) for part in values if not isinstance(part, dict | list | set))
            return True
        values[:] = gc.get_referents(*values)
    return False


def most_references(parts: list[object]) -> int:
    """Return the highest number of references to one of some objects, without those of the list."""
    return _count(parts) - _ONE_OWNER + 1


def _can_change(part: object) -> bool:
    kind = type(part)
    if kind is dict or kind is list:
        return True
    is_empty_tuple = kind is tuple and not part  # there is only one
    return not (kind in _SCALARS or is_empty_tuple or issubclass(kind, _NEVER_CHANGED))


def _count(parts: list[object]) -> int:
    return max(map(sys.getrefcount, parts), default=0)


def _count_with_one_owner() -> int:
    """Measure it, because counting adds references, which differ between versions of Python."""
    owner: list[object] = [[]]
    return _count(list(owner))


_ONE_OWNER = _count_with_one_owner()
