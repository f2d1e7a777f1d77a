"""Finds the deleted objects whose primary key or unique value another object takes.

The old row is deleted first only if the ``Table`` declares the unique constraint or index. The
database checks each row, so it still rejects two stored children that exchange their values, and a
flush while the old and the new child are both listed.
"""

import contextlib
import copy
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, PassiveFlag, Session, attributes
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd_sqlalchemy.session.ownership.cascades import owned_children
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import owning_roots

UniqueValue = tuple[object, str]  # a key of a table, and its value as text

_ALWAYS_LOAD = PassiveFlag.PASSIVE_OFF | PassiveFlag.NO_RAISE


@attrs.define(eq=False)
class UniqueValueIndex:
    """The unique values of removed aggregates, so that each flush need not read all of them.

    An aggregate is read only once a flush writes a unique value of its class.
    """

    _holders: dict[UniqueValue, tuple[State, State]] = attrs.field(factory=dict)  # part and root
    _objects: list[object] = attrs.field(factory=list)  # keeps those parts alive
    _unread_roots: set[State] = attrs.field(factory=set)
    _unread_children: set[State] = attrs.field(factory=set)  # their roots

    def add_root(self, root: State) -> None:
        """Include the values of a root."""
        self._unread_roots.add(root)

    def add_children(self, root: State) -> None:
        """Include the values of a root's children."""
        self._unread_children.add(root)

    def replaced_roots(self, session: Session, among: Collection[State]) -> list[State]:
        """Return the aggregates of which the next flush gives a value to another object."""
        written = with_new_unique_values(session)
        for mapper in {state.mapper for state in written}:
            self._read(session, mapper, among)
        roots = dict(
            self._holders[value]
            for state in written
            for value in unique_values(state, stored=False)
            if value in self._holders
        )
        removed = {root for root in roots.values() if root in among and not root.deleted}
        # A child may have moved since it was read, and any value may have changed.
        parts = removed & roots.keys()
        for root in removed - parts:
            parts |= owned_children(session, root).keys() & roots.keys()
        return list({roots[part] for part in find_replacements(parts, written)})

    def _read(self, session: Session, written: Mapper[Any], among: Collection[State]) -> None:
        owners = owning_roots(written)
        if not owners:
            return
        is_root = written.base_mapper in owners
        unread = self._unread_roots if is_root else self._unread_children
        for root in [root for root in unread if root.mapper.base_mapper in owners]:
            unread.remove(root)
            if root in among and (root.persistent or not root.expired_attributes):
                parts = {root: root.obj()} if is_root else owned_children(session, root)
                self._objects += parts.values()
                for part in parts:
                    self._holders |= dict.fromkeys(unique_values(part, stored=True), (part, root))


def with_new_unique_values(session: Session) -> list[State]:
    """Return the objects to which the next flush gives a primary key or a unique value."""
    return [
        state
        for state in map(instance_state, (*session.new, *session.dirty))
        if any(
            not state.committed_state.keys().isdisjoint(names)
            for _, names in _unique_keys(state.mapper)
        )
    ]


def find_replacements(deleted: Collection[State], written: Collection[State]) -> dict[State, State]:
    """Return each deleted object whose key or unique value a written one takes, with that one."""
    mappers = {state.mapper.base_mapper for state in deleted}
    mappers &= {state.mapper.base_mapper for state in written}
    holders = {
        value: state
        for state in deleted
        if state.mapper.base_mapper in mappers
        for value in unique_values(state, stored=True)
    }
    found: dict[State, State] = {}
    for state in [state for state in written if state.mapper.base_mapper in mappers]:
        for key, text in unique_values(state, stored=False):
            replaced = holders.get((key, text), state)
            # The primary key wins, because a unique index may be partial.
            is_primary = isinstance(key, sa.PrimaryKeyConstraint)
            if replaced is not state and (is_primary or replaced not in found):
                found[replaced] = state
    return found


def reuses_row(replacement: State, replaced: State) -> bool:
    """Return whether a flush would update the old row, instead of deleting and inserting."""
    mapper = replacement.mapper
    return (
        replacement.key is None
        and set(mapper.tables) == set(replaced.mapper.tables)
        and mapper.identity_key_from_instance(replacement.obj()) == replaced.key
    )


def reset_omitted_columns(state: State) -> None:
    """Give a replacement the defaults of an INSERT, or it would keep the old row's values."""
    for prop in state.mapper.column_attrs:
        column = prop.columns[0]
        is_plain = isinstance(column, sa.Column) and column is not state.mapper.version_id_col
        if is_plain and prop.key not in state.dict:
            with contextlib.suppress(LookupError):
                attributes.set_attribute(state.obj(), prop.key, _default_of(column))


def _default_of(column: Any) -> object:  # noqa: ANN401  # a Column, with any kind of default
    """Raise ``LookupError`` if only an INSERT could produce the default."""
    default = column.default
    if isinstance(default, sa.ColumnDefault) and default.is_callable:
        with contextlib.suppress(AttributeError):  # it needs the context of the statement
            return default.arg(None)
    elif isinstance(default, sa.ColumnDefault):
        return copy.deepcopy(default.arg) if default.is_scalar else default.arg
    elif isinstance(column.server_default, sa.DefaultClause):
        expression = column.server_default.arg
        is_text = isinstance(expression, str)
        return sa.literal(expression, sa.String, literal_execute=True) if is_text else expression
    elif default is None and column.server_default is None and column.nullable:
        return None
    raise LookupError(column)


def unique_values(
    state: State, *, stored: bool, ignores_case: bool = True
) -> Iterator[UniqueValue]:
    """Yield an object's value for each unique key. By default it ignores case, as MySQL does."""
    for key, names in _unique_keys(state.mapper):
        histories = [attributes.get_history(state.obj(), name, _ALWAYS_LOAD) for name in names]
        found = [history.non_added() if stored else history.non_deleted() for history in histories]
        values = [next(iter(candidates), None) for candidates in found]
        if all(value is not None for value in values):
            text = repr(values)
            is_exact = not ignores_case or isinstance(key, sa.PrimaryKeyConstraint)
            yield key, text if is_exact else text.casefold()


@functools.lru_cache(maxsize=1000)
def _unique_keys(mapper: Mapper[Any]) -> Sequence[tuple[object, Sequence[str]]]:
    """Return the primary and unique keys of a class's tables, with the attributes of each."""
    names = {column: prop.key for prop in mapper.column_attrs for column in prop.columns}
    keys: list[sa.PrimaryKeyConstraint | sa.UniqueConstraint | sa.Index] = []
    for table in mapper.tables:
        if isinstance(table, sa.Table):
            keys.append(table.primary_key)
            keys += [key for key in table.constraints if isinstance(key, sa.UniqueConstraint)]
            keys += [index for index in table.indexes if index.unique]
    return [
        (key, [names[column] for column in key.columns])
        for key in keys
        if len(key.columns) and all(column in names for column in key.columns)
    ]
