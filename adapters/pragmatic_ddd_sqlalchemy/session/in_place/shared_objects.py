"""Objects that the values of a custom column type share, such as a password hasher.

Such an object is not part of any row. A change in it, such as a filled cache, is not a change of
the value, and a copy of the value must not duplicate it. Only the type knows what it shares, so
these functions load the value again, and look for objects that both instances have. They
avoid relying on its data, which another transaction may have changed.
"""

import contextlib
import copy
import functools
from collections.abc import Mapping
from typing import Any

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.session.in_place.fingerprints import (
    IMMUTABLE,
    Comparison,
    compare,
    fingerprint,
    parts_of,
    value_of,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.loading import UNCACHED

_OWN_MODULES = ("sqlalchemy.", "pragmatic_ddd_sqlalchemy.")


def may_share(state: State, name: str) -> bool:
    """Return whether a column's value may refer to an object that other loaded values have too."""
    column_type = state.mapper.column_attrs[name].columns[0].type
    kinds = map(type, (column_type, *variants_of(column_type)))
    if all(kind.__module__.startswith(_OWN_MODULES) for kind in kinds):
        return False
    return not set(map(type, parts_of(state.dict[name]).values())) <= {dict, list, set}


def variants_of(column_type: sa.types.TypeEngine[Any]) -> list[sa.types.TypeEngine[Any]]:
    """Return the types that ``with_variant`` has added."""
    variants: Mapping[str, Any] = column_type._variant_mapping  # noqa: SLF001  # no public name
    return list(variants.values())


def compare_own_parts(state: State, name: str, before: bytes | None) -> Comparison:
    """Compare a column's value with an earlier fingerprint, except for its shared objects."""
    if before is None:
        return Comparison.UNKNOWN
    value = state.dict[name]
    loaded = _load_again(state, name)
    own_parts = parts_of(value)
    if own_parts.keys().isdisjoint(parts_of(loaded)):
        return compare(value, before)
    try:
        earlier = _with_shared_parts(value_of(before), value, loaded, set())
    except Exception:  # noqa: BLE001  # some shared objects cannot be unpickled, such as lazy text
        earlier = loaded
    return compare(value, fingerprint(earlier))


def own_copy(state: State, name: str) -> object:
    """Copy a value that SQLAlchemy has assigned to many instances, except for shared objects."""
    value = state.dict[name]
    shared: dict[int, object] = {}
    if may_share(state, name):
        latest = _latest_copied(state.mapper.column_attrs[name].columns[0])
        original, shared = latest[0]
        if original is not value:
            shared = parts_of(_load_again(state, name))
            latest[0] = value, shared
    with contextlib.suppress(Exception):  # copying runs the code of the value's class
        return copy.deepcopy(value, dict(shared))
    return value


@functools.lru_cache(maxsize=1000)
def _latest_copied(_column: object) -> list[tuple[object, dict[int, object]]]:
    """Hold a column's latest value with the parts of a loaded one, to save a query for each row."""
    return [(None, {})]


def _load_again(state: State, name: str) -> object:
    """Return a new instance of a column's stored value, or ``None`` if it has no row."""
    mapper = state.mapper
    column = mapper.column_attrs[name].columns[0]
    # During an INSERT, the table of a subclass has no row yet.
    owners = [owner for owner in mapper.iterate_to_root() if owner.local_table is column.table]
    key = state.identity or mapper.primary_key_from_instance(state.obj())
    query = (
        sa.select(column)
        .select_from((owners or [mapper])[-1].persist_selectable)
        .where(*(part == value for part, value in zip(mapper.primary_key, key, strict=True)))
    )
    if state.session is None:
        return None
    as_write = {"mapper": mapper, "clause": sa.update(mapper)}
    connection = state.session.connection(bind_arguments=as_write)
    return connection.scalar(query, execution_options=UNCACHED)


def _with_shared_parts(earlier: object, value: object, loaded: object, seen: set[int]) -> object:
    """Put each object that ``value`` and ``loaded`` have in the same place into ``earlier``."""
    if value is None or isinstance(value, IMMUTABLE) or id(earlier) in seen or earlier is value:
        return earlier
    if value is loaded:
        return value
    seen.add(id(earlier))
    fields = _fields_of(value)
    loaded_fields = _fields_of(loaded)
    for key, field in _fields_of(earlier).items():
        if key in fields and key in loaded_fields:
            replaced = _with_shared_parts(field, fields[key], loaded_fields[key], seen)
            if replaced is not field and isinstance(earlier, dict | list):
                earlier[key] = replaced
            elif replaced is not field:
                object.__setattr__(earlier, key, replaced)  # its class may be frozen
    return earlier


def _fields_of(value: object) -> dict[Any, object]:
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list):
        return dict(enumerate(value))
    state: Any = object.__getstate__(value)
    attributes, slots = state if isinstance(state, tuple) else (state, None)
    return {**(attributes or {}), **(slots or {})}
