"""Objects that the values of a custom column type share, such as a password hasher.

Such an object is not part of any row. A change in it, such as a filled cache, is not a change of
the value, and a copy of the value must not duplicate it. Only the type knows what it shares, so
these functions load the value again.
"""

import contextlib
import copy
import functools
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.event_loops import can_await
from pragmatic_ddd_sqlalchemy.session.fingerprints import parts_of
from pragmatic_ddd_sqlalchemy.session.savepoints import State

NOT_LOADED = object()

_OWN_MODULES = ("sqlalchemy.", "pragmatic_ddd_sqlalchemy.")
_COLLECTIONS = frozenset({dict, list, set})


def may_share(state: State, name: str) -> bool:
    """Return whether a column's value may refer to an object that other loaded values have too."""
    column = state.mapper.column_attrs[name].columns[0]
    if type(column.type).__module__.startswith(_OWN_MODULES):
        return False
    classes = _classes_in(state.dict[name])
    return not classes <= _COLLECTIONS and classes not in _known_to_share_nothing(column)


def load_again(state: State, name: str) -> object:
    """Return a new instance of a column's stored value, or ``NOT_LOADED`` if that is impossible."""
    session = state.session
    mapper = state.mapper
    if session is None or not session.is_active:
        return NOT_LOADED
    as_write: dict[str, Any] = {"mapper": mapper, "clause": sa.update(mapper)}
    if session.get_bind(**as_write).dialect.is_async and not can_await():
        return NOT_LOADED
    column = mapper.column_attrs[name].columns[0]
    key = state.identity or mapper.primary_key_from_instance(state.obj())
    query = (
        sa.select(column.label("first_load"), column.label("second_load"))
        .select_from(mapper.persist_selectable)
        .where(*(part == value for part, value in zip(mapper.primary_key, key, strict=True)))
    )
    row = session.connection(bind_arguments=as_write).execute(query).first()
    if row is None:
        return NOT_LOADED
    first = parts_of(row.first_load)
    second = parts_of(row.second_load)
    if first.keys().isdisjoint(second):
        _known_to_share_nothing(column).add(_classes_in(row.first_load))
    return row.first_load


def own_copy(state: State, name: str) -> object:
    """Return a column's value as an object that no other row has."""
    value = state.dict[name]
    if may_share(state, name):
        loaded = load_again(state, name)
        return value if loaded is NOT_LOADED else loaded
    with contextlib.suppress(Exception):  # copying runs the code of the value's class
        return copy.deepcopy(value)
    return value


def _classes_in(value: object) -> frozenset[type]:
    return frozenset(map(type, parts_of(value).values()))


@functools.lru_cache(maxsize=1000)
def _known_to_share_nothing(_column: object) -> set[frozenset[type]]:
    """Return the combinations of classes for which a column needs no further query."""
    return set()
