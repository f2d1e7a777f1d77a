"""Copies of the rows that a flush deletes, including those that the database deletes with them.

The rows are copied as they are stored. Inserting the objects again would apply defaults, listeners
and column types a second time, and would not know the rows of other tables.

A copy is rarely needed. If it cannot be made, the deletion proceeds, and only a restoration fails.

That happens if the rows exceed what ``limits`` allows, if the user cannot read and lock all of
them, or if the database has a column or a cascading table that the ``MetaData`` lacks. On SQLite, a
restoration also fails if a new row has taken the id, which ``sqlite_autoincrement=True`` prevents.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, SessionTransaction, attributes

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.ownership.rows.catalog import Catalog, Effect
from pragmatic_ddd_sqlalchemy.session.ownership.rows.limits import MAX_ROWS, CopyError, MemoryBudget
from pragmatic_ddd_sqlalchemy.session.ownership.rows.statements import (
    Row,
    RowId,
    as_stored,
    insert_rows,
    missing_rows,
    read_objects,
    read_rows,
    restore_key,
)
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import (
    Column,
    Key,
    by_mapper,
    connection_for,
    in_batches,
    key_columns,
    tables_of,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State

_REMEDY = (
    "load both aggregates and their lists first, and run no query or flush between removing an "
    "object and adding it again"
)


@attrs.define(eq=False)
class _Copy:
    """An object's rows, and the rows that depend on them, in an order in which to insert them."""

    savepoint: SessionTransaction | None
    failure: str | None = None
    rows: list[Row] = attrs.field(factory=list)
    dependents: dict[tuple[sa.ForeignKeyConstraint, Effect], dict[object, Row]] = attrs.field(
        factory=lambda: defaultdict(dict)
    )


@attrs.define(eq=False)
class SavedRows:
    """The rows that the flushes of one transaction have deleted."""

    catalog: Catalog
    _budget: MemoryBudget = attrs.field(factory=MemoryBudget)
    _copies: dict[State, _Copy] = attrs.field(factory=dict)
    # The objects that a row needs: its own, or those whose deletion has removed it.
    _needs: dict[RowId, set[State]] = attrs.field(factory=lambda: defaultdict(set))
    _checked: set[sa.Table] = attrs.field(factory=set)

    def __contains__(self, state: State) -> bool:
        return state in self._copies

    def savepoint_of(self, state: State) -> SessionTransaction | None:
        """Return the savepoint in which an object's rows were saved."""
        return self._copies[state].savepoint

    def save(
        self, session: Session, states: Sequence[State], others: Collection[State]
    ) -> Callable[[], None]:
        """Read the rows of objects that are about to be deleted, along with ``others``.

        Returns:
            A function that undoes this call.
        """
        earlier = {state: self._copies.get(state) for state in states}
        for state in states:
            self._copies[state] = _Copy(session.get_nested_transaction())
        for state in (*states, *others):
            for table in tables_of(state.mapper):
                self._needs[table, state.identity].add(state)
        own_rows = {
            (table, state.identity) for state in states for table in tables_of(state.mapper)
        }
        for mapper, instances in by_mapper(states).items():
            try:
                self._save_objects(connection_for(session, mapper), instances, own_rows)
            except (CopyError, LookupError, TypeError, ValueError) as error:  # or a column's type
                for state in instances:
                    self._copies[state] = _Copy(self.savepoint_of(state), failure=str(error))

        def undo() -> None:
            for state, copy in earlier.items():
                if copy is None:
                    del self._copies[state]
                else:
                    self._copies[state] = copy

        return undo

    def restore(
        self, connection: sa.Connection, state: State, has_no_row: Callable[[State], bool]
    ) -> None:
        """Insert an object's rows with its present keys, and then the rows that depend on it.

        Raises:
            UnitOfWorkError: Some of the deleted data may not have been saved, or the object's
                delete listeners have run.
        """
        _check_no_delete_listeners(state.mapper)
        copy = self._copies[state]
        if copy.failure is not None:
            raise _refusal(tables_of(state.mapper)[0], copy.failure)
        for row in copy.rows:
            self._check_complete(connection, row.table, state.mapper)
            insert_rows(connection, [row], _changed_columns(state, row.table))
        for column in state.mapper.primary_key:  # the row has the new key already
            name = state.mapper.get_property_by_column(column).key
            attributes.set_committed_value(state.obj(), name, getattr(state.obj(), name))
        for (constraint, effect), saved in copy.dependents.items():
            rows = [row for row in saved.values() if not any(map(has_no_row, self._needs[row.id]))]
            if rows and effect is Effect.CLEARS_KEY:
                restore_key(connection, constraint, rows)
            elif rows:
                self._check_complete(connection, constraint.table, None)
                insert_rows(connection, missing_rows(connection, constraint, rows), {})

    def _check_complete(
        self, connection: sa.Connection, table: sa.Table, mapper: Mapper[Any] | None
    ) -> None:
        if table not in self._checked:
            if gap := next(self.catalog.gaps(connection, table, mapper), None):
                raise _refusal(table, gap)
            self._checked.add(table)

    def _save_objects(
        self, connection: sa.Connection, states: Sequence[State], own_rows: Collection[RowId]
    ) -> None:
        """Read the rows of objects of one class, and what depends on them at any depth."""
        mapper = states[0].mapper
        keys = [cast("Key", state.identity) for state in states]
        # Loaded values are in memory anyway, so they do not count towards the limits.
        is_loaded = all(state.unloaded.isdisjoint(mapper.column_attrs.keys()) for state in states)
        for table in tables_of(mapper):
            self._check_can_copy(connection, table)
            if not is_loaded:
                conditions = in_batches(key_columns(table, mapper), keys)
                self._budget.reserve(connection, table, conditions, max_rows=len(keys))
            rows = list(read_objects(connection, table, states))
            for state, row in rows:
                self._copies[state].rows.append(row)
            self._save_dependents(connection, mapper, rows, own_rows)

    def _save_dependents(
        self,
        connection: sa.Connection,
        mapper: Mapper[Any] | None,
        own: Sequence[tuple[State, Row]],
        own_rows: Collection[RowId],
    ) -> None:
        levels = [(mapper, own)] if own else []
        while levels:  # a chain of rows may be too long for recursion
            deleting_mapper, referred = levels.pop()
            references = self.catalog.references(connection, referred[0][1].table, deleting_mapper)
            for constraint, effect in references.items():
                if effect in (Effect.DELETES, Effect.CLEARS_KEY):
                    found = self._save_referring(connection, constraint, effect, referred, own_rows)
                    if found and effect is Effect.DELETES:
                        levels.append((None, found))

    def _save_referring(
        self,
        connection: sa.Connection,
        constraint: sa.ForeignKeyConstraint,
        effect: Effect,
        referred: Sequence[tuple[State, Row]],
        own_rows: Collection[RowId],
    ) -> list[tuple[State, Row]]:
        """Save the rows that refer to others through one key, and return those that are new."""
        table = constraint.table
        owners: dict[Key, list[State]] = defaultdict(list)
        for state, row in referred:
            owners[row.values_of(key.column for key in constraint.elements)].append(state)
        columns = [key.parent for key in constraint.elements]
        stored_columns = as_stored(connection, columns)
        conditions = in_batches(stored_columns, list(owners))
        max_rows = MAX_ROWS + sum(own_table is table for own_table, _ in own_rows)
        self._check_can_copy(connection, table)
        if not self._budget.reserve(connection, table, conditions, max_rows):
            return []
        found = []
        for row in read_rows(connection, table, stored_columns, owners):
            if effect is Effect.DELETES and row.id in own_rows:
                continue  # that object has its own copy, and may return under another parent
            # A collation can match values that differ. Such a row then needs all the objects.
            states = owners.get(row.values_of(columns)) or [state for state, _ in referred]
            for state in states:
                saved = self._copies[state].dependents[constraint, effect]
                if (row.key or row) not in saved:  # a tree may have a cycle
                    saved[row.key or row] = row
                    self._needs[row.id].add(state)
                    found.append((state, row))
        return found

    def _check_can_copy(self, connection: sa.Connection, table: sa.Table) -> None:
        if not self.catalog.can_copy(connection, table):
            raise CopyError(f"the database rejected SELECT ... FOR UPDATE on {table.name}")


def _changed_columns(state: State, table: sa.Table) -> dict[Column, object]:
    """Return the new values, because another row may have taken the old parent or unique key."""
    return {
        column: state.dict[prop.key]
        for prop in state.mapper.column_attrs
        if prop.key in state.committed_state and prop.key in state.dict
        for column in prop.columns
        if isinstance(column, sa.Column) and column.table is table
        if column is not state.mapper.version_id_col
        if not isinstance(state.dict[prop.key], sa.ClauseElement)
    }


def _refusal(table: sa.Table, reason: str) -> UnitOfWorkError:
    return UnitOfWorkError(
        f"a flush has deleted a removed row of {table.name}, which cannot be restored with all its "
        f"data ({reason}): {_REMEDY}"
    )


def _check_no_delete_listeners(mapper: Mapper[Any]) -> None:
    listeners = [*mapper.dispatch.before_delete, *mapper.dispatch.after_delete]
    modules = [getattr(listener, "__module__", "") for listener in listeners]
    if not all(module.startswith("pragmatic_ddd_sqlalchemy.") for module in modules):
        raise UnitOfWorkError(
            f"a removed {mapper.class_.__name__} cannot be added again, because a flush has "
            f"deleted its row, and the effects of its delete listeners cannot be undone: {_REMEDY}"
        )
