"""Copies of the rows that a flush deletes, including those that the database deletes with them.

The rows are copied as they are stored. Inserting the objects again would apply defaults, listeners
and column types a second time, and would not know the rows of other tables.
"""

import enum
import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import ONETOMANY, Mapper, Session, SessionTransaction, attributes
from sqlalchemy.sql.compiler import SQLCompiler

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.loading import MAX_KEYS, UNCACHED
from pragmatic_ddd_sqlalchemy.session.savepoints import State

Column = sa.Column[Any]
_Key = tuple[Any, ...]
_RowId = tuple[sa.Table, object]

# For each engine's dialect, the tables that are known to exist.
_existing: "WeakKeyDictionary[sa.Dialect, set[sa.Table]]" = WeakKeyDictionary()


class _Effect(enum.Enum):
    """What deleting a row does to the rows that refer to it."""

    DELETES = enum.auto()
    CLEARS_KEY = enum.auto()
    DELETES_OBJECTS = enum.auto()  # the session loads and deletes them
    FAILS = enum.auto()


@attrs.frozen(eq=False)
class _Row:
    """A row with its primary key as objects have it, and its values as the database has them."""

    table: sa.Table
    key: _Key
    values: Mapping[Column, object]

    @property
    def id(self) -> _RowId:
        return self.table, self.key or repr(list(self.values.values()))

    def values_of(self, columns: Iterable[Column]) -> _Key:
        return tuple(self.values[column] for column in columns)


@attrs.define(eq=False)
class _Copy:
    """An object's rows, and the rows that depend on them, in an order in which to insert them."""

    savepoint: SessionTransaction | None
    rows: list[_Row] = attrs.field(factory=list)
    dependents: dict[tuple[sa.ForeignKeyConstraint, _Effect], dict[object, _Row]] = attrs.field(
        factory=lambda: defaultdict(dict)
    )


@attrs.define(eq=False)
class SavedRows:
    """The rows that the flushes of one transaction have deleted."""

    _copies: dict[State, _Copy] = attrs.field(factory=dict)
    # The objects that a row needs: its own, or those whose deletion has removed it.
    _needs: dict[_RowId, set[State]] = attrs.field(factory=lambda: defaultdict(set))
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
            for table in _tables_of(state.mapper):
                self._needs[table, state.identity].add(state)
        for mapper, instances in _by_mapper(states).items():
            connection = _connection_for(session, mapper)
            for table in _tables_of(mapper):
                rows = list(_read_objects(connection, table, instances))
                for state, row in rows:
                    self._copies[state].rows.append(row)
                self._save_dependents(connection, mapper, rows)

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
            UnitOfWorkError: The database has columns or references that were not saved.
        """
        copy = self._copies[state]
        for row in copy.rows:
            self._check_once(connection, row.table, state.mapper)
            _insert(connection, [row], _changed_columns(state, row.table))
        for column in state.mapper.primary_key:  # the row has the new key already
            name = state.mapper.get_property_by_column(column).key
            attributes.set_committed_value(state.obj(), name, getattr(state.obj(), name))
        for (constraint, effect), saved in copy.dependents.items():
            rows = [row for row in saved.values() if not any(map(has_no_row, self._needs[row.id]))]
            if rows and effect is _Effect.CLEARS_KEY:
                _set_key(connection, constraint, rows)
            elif rows:
                self._check_once(connection, constraint.table, None)
                _insert(connection, _missing(connection, constraint, rows), {})

    def _check_once(
        self, connection: sa.Connection, table: sa.Table, mapper: Mapper[Any] | None
    ) -> None:
        # Not once for each process, because a migration can add a table while it runs.
        if table not in self._checked:
            _check_complete(connection, table, mapper)
            self._checked.add(table)

    def _save_dependents(
        self,
        connection: sa.Connection,
        mapper: Mapper[Any] | None,
        referred: Sequence[tuple[State, _Row]],
    ) -> None:
        """Read what depends on some rows of one table, at any depth."""
        for constraint, effect in _references_to(referred[0][1].table, mapper) if referred else ():
            is_affected = effect in (_Effect.DELETES, _Effect.CLEARS_KEY)
            if not (is_affected and _exists(connection, constraint.table)):
                continue
            owners: dict[_Key, list[State]] = defaultdict(list)
            for state, row in referred:
                owners[row.values_of(key.column for key in constraint.elements)].append(state)
            columns = [key.parent for key in constraint.elements]
            found = []
            for row in _read(connection, constraint.table, _stored(connection, columns), owners):
                # A collation can match values that differ. Such a row then needs all the objects.
                states = owners.get(row.values_of(columns)) or [state for state, _ in referred]
                for state in states:
                    saved = self._copies[state].dependents[constraint, effect]
                    if (row.key or row) not in saved:  # a tree may have a cycle
                        saved[row.key or row] = row
                        self._needs[row.id].add(state)
                        found.append((state, row))
            if effect is _Effect.DELETES:
                self._save_dependents(connection, None, found)


def is_referenced(session: Session, states: Sequence[State]) -> bool:
    """Return whether deleting these objects would fail, because another row refers to one."""
    stored = [state for state in states if state.persistent]
    own_rows = {(table, state.identity) for state in stored for table in _tables_of(state.mapper)}
    for mapper, instances in _by_mapper(stored).items():
        connection = _connection_for(session, mapper)
        for table in _tables_of(mapper):
            for constraint, effect in _references_to(table, mapper):
                if effect is _Effect.FAILS and _exists(connection, constraint.table):
                    keys = _referring_keys(connection, instances, constraint, len(own_rows) + 1)
                    if any((constraint.table, key) not in own_rows for key in keys):
                        return True
    return False


def _referring_keys(
    connection: sa.Connection,
    states: Sequence[State],
    constraint: sa.ForeignKeyConstraint,
    limit: int,
) -> Iterator[_Key]:
    mapper = states[0].mapper
    referrers = constraint.table.alias()
    query = sa.select(*(list(referrers.primary_key) or referrers.columns)).where(
        *(referrers.c[key.parent.key] == key.column for key in constraint.elements)
    )
    columns = _key_columns(constraint.referred_table, mapper)
    for matches in _in_batches(columns, [cast("_Key", state.identity) for state in states]):
        rows = connection.execute(
            query.where(matches).limit(limit), execution_options=UNCACHED
        ).all()
        yield from map(tuple, rows)


def _exists(connection: sa.Connection, table: sa.Table) -> bool:
    """The metadata may declare a table before a migration has created it."""
    existing = _existing.setdefault(connection.dialect, set())
    schema = connection.schema_for_object(table)
    if table not in existing and sa.inspect(connection).has_table(table.name, schema):
        existing.add(table)
    return table in existing


def _by_mapper(states: Iterable[State]) -> dict[Mapper[Any], list[State]]:
    groups: dict[Mapper[Any], list[State]] = defaultdict(list)
    for state in states:
        groups[state.mapper].append(state)
    return groups


def _in_batches(
    columns: Sequence[sa.ColumnElement[Any]], keys: Sequence[_Key]
) -> Iterator[sa.ColumnElement[bool]]:
    """Yield conditions that together select the rows with these keys."""
    for start in range(0, len(keys), MAX_KEYS):
        batch = keys[start : start + MAX_KEYS]
        if len(columns) == 1:
            yield columns[0].in_([key[0] for key in batch])
        else:
            yield sa.tuple_(*columns).in_(batch)


def _connection_for(session: Session, mapper: Mapper[Any]) -> sa.Connection:
    return session.connection(bind_arguments={"mapper": mapper, "clause": sa.update(mapper)})


def _tables_of(mapper: Mapper[Any]) -> list[sa.Table]:
    """Return the tables of a class, starting with that of its base class."""
    mappers = [mapper] if mapper.concrete else reversed(list(mapper.iterate_to_root()))
    tables = dict.fromkeys(owner.local_table for owner in mappers)
    return [table for table in tables if isinstance(table, sa.Table)]


def _key_columns(table: sa.Table, mapper: Mapper[Any]) -> list[Column]:
    """Return the columns of a table that hold an object's identity."""
    properties = map(mapper.get_property_by_column, mapper.primary_key)
    columns = [column for prop in properties for column in getattr(prop, "columns", ())]
    own = [column for column in columns if table.c.contains_column(column)]
    return own or list(table.primary_key)


def _references_to(
    table: sa.Table, mapper: Mapper[Any] | None
) -> Sequence[tuple[sa.ForeignKeyConstraint, _Effect]]:
    """Return the foreign keys to a table, whose rows the session deletes if ``mapper`` is set."""
    return _find_references(table, mapper, len(table.metadata.tables))


@functools.lru_cache(maxsize=1000)
def _find_references(
    table: sa.Table, mapper: Mapper[Any] | None, _table_count: int
) -> Sequence[tuple[sa.ForeignKeyConstraint, _Effect]]:
    return [
        (constraint, _effect_of(constraint, mapper))
        for other in list(table.metadata.tables.values())
        for constraint in other.foreign_key_constraints
        if _refers_to(constraint, table) and not _joins_subclass(constraint, mapper)
    ]


def _refers_to(constraint: sa.ForeignKeyConstraint, table: sa.Table) -> bool:
    try:
        return constraint.referred_table is table
    except sa.exc.NoReferenceError:  # its target is not declared
        return False


def _joins_subclass(constraint: sa.ForeignKeyConstraint, mapper: Mapper[Any] | None) -> bool:
    is_own = mapper is not None and constraint.table in mapper.tables
    return is_own and set(constraint.columns) == set(constraint.table.primary_key)


def _effect_of(constraint: sa.ForeignKeyConstraint, mapper: Mapper[Any] | None) -> _Effect:
    action = (constraint.ondelete or "").upper()
    if action == "CASCADE":
        return _Effect.DELETES
    effect = _Effect.CLEARS_KEY if action.startswith("SET") else _Effect.FAILS
    for relationship in () if mapper is None else mapper.relationships:
        columns = {column for _, column in relationship.synchronize_pairs}
        if relationship.viewonly or columns != set(constraint.columns):
            continue
        if relationship.secondary is not None:
            return _Effect.DELETES
        if relationship.direction is ONETOMANY:
            if relationship.cascade.delete:
                return _Effect.DELETES_OBJECTS
            effect = _Effect.CLEARS_KEY
    return effect


def _stored_type(connection: sa.Connection, column: Column) -> sa.types.TypeEngine[Any]:
    """Return a column's type without the conversions of the application, such as hashing."""
    column_type = column.type.dialect_impl(connection.dialect)
    while isinstance(column_type, sa.TypeDecorator):
        column_type = column_type.impl_instance
    if isinstance(column_type, sa.JSON):
        return type(column_type)(none_as_null=True)
    return column_type


def _stored(connection: sa.Connection, columns: Iterable[Column]) -> list[sa.ColumnElement[Any]]:
    return [sa.type_coerce(column, _stored_type(connection, column)) for column in columns]


def _read_objects(
    connection: sa.Connection, table: sa.Table, states: Sequence[State]
) -> Iterator[tuple[State, _Row]]:
    columns = _key_columns(table, states[0].mapper)
    keys = [cast("_Key", state.identity) for state in states]
    found = {row.key: row for row in _read(connection, table, columns, keys)}
    for state, key in zip(states, keys, strict=True):
        # The database may have converted the key, such as "1" to 1.
        rows = [found[key]] if key in found else _read(connection, table, columns, [key])
        yield from ((state, row) for row in rows)


def _read(
    connection: sa.Connection,
    table: sa.Table,
    by: Sequence[sa.ColumnElement[Any]],
    keys: Iterable[_Key],
) -> list[_Row]:
    """Read the latest version of the rows that have one of the keys, and lock them."""
    columns = list(table.columns)
    stored = _stored(connection, columns)
    # Both SQL's NULL and JSON's null are read as None.
    json_columns = [
        column
        for column, expression in zip(columns, stored, strict=True)
        if isinstance(expression.type, sa.JSON)
    ]
    # MySQL returns only six digits of a single-precision value, unless it is converted.
    stored = [
        sa.type_coerce(expression + sa.literal_column("0e0"), sa.Double)
        if isinstance(expression.type, sa.Float)
        else expression
        for expression in stored
    ]
    selected = [*table.primary_key, *stored, *(column.is_not(None) for column in json_columns)]
    query = sa.select(*(expression.label(None) for expression in selected)).with_for_update()
    start = len(table.primary_key)
    end = start + len(columns)
    rows = []
    for matches in _in_batches(by, list(keys)):
        for result in connection.execute(query.where(matches), execution_options=UNCACHED):
            values = dict(zip(columns, result[start:end], strict=True))
            for column, has_value in zip(json_columns, result[end:], strict=True):
                if has_value and values[column] is None:
                    values[column] = sa.JSON.NULL
            rows.append(_Row(table, tuple(result[:start]), values))
    return rows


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


def _missing(
    connection: sa.Connection, constraint: sa.ForeignKeyConstraint, rows: Sequence[_Row]
) -> list[_Row]:
    """Leave out the rows that have survived: they have moved, or SQLite ignores foreign keys."""
    columns = list(constraint.table.primary_key or constraint.columns)
    keys = {row.values_of(columns) for row in rows}
    found = _read(connection, constraint.table, _stored(connection, columns), keys)
    present = {row.id for row in found}
    return [row for row in rows if row.id not in present]


class _InsertWithIdentity(sa.Insert):
    """An INSERT that may set a column that is ``GENERATED ALWAYS AS IDENTITY``."""

    inherit_cache = True


@compiles(_InsertWithIdentity)
def _compile_insert(insert: sa.Insert, compiler: SQLCompiler, **options: Any) -> str:  # noqa: ANN401  # as in SQLAlchemy
    text: str = compiler.visit_insert(insert, **options)  # type: ignore[no-untyped-call]  # in SQLAlchemy
    return text.replace(") VALUES (", ") OVERRIDING SYSTEM VALUE VALUES (", 1)


def _insert(
    connection: sa.Connection, rows: Sequence[_Row], changed: Mapping[Column, object]
) -> None:
    if not rows:
        return
    table = rows[0].table
    columns = [column for column in table.columns if column.computed is None]
    names = {column: f"saved_{number}" for number, column in enumerate(columns)}
    values = {
        column: sa.bindparam(
            name, type_=column.type if column in changed else _stored_type(connection, column)
        )
        for column, name in names.items()
    }
    is_generated = any(column.identity is not None and column.identity.always for column in columns)
    overrides = is_generated and connection.dialect.supports_identity_columns
    insert = _InsertWithIdentity(table) if overrides else sa.insert(table)
    parameters = [
        {name: changed.get(column, row.values[column]) for column, name in names.items()}
        for row in rows
    ]
    connection.execute(insert.values(values).inline(), parameters, execution_options=UNCACHED)


def _set_key(
    connection: sa.Connection, constraint: sa.ForeignKeyConstraint, rows: Sequence[_Row]
) -> None:
    """Give rows their foreign key again, unless they have received another meanwhile."""
    table = constraint.table
    # Setting a column to itself keeps its ``onupdate`` from running.
    values: dict[Column, object] = {column: column for column in table.columns if column.onupdate}
    is_cleared = sa.or_(*(column.is_(None) for column in constraint.columns))
    for row in rows if table.primary_key else ():
        for column in constraint.columns:
            values[column] = sa.literal(row.values[column], _stored_type(connection, column))
        is_row = sa.tuple_(*table.primary_key).in_([row.key])
        statement = sa.update(table).where(is_row, is_cleared).values(values)
        connection.execute(statement, execution_options=UNCACHED)


def _check_complete(connection: sa.Connection, table: sa.Table, mapper: Mapper[Any] | None) -> None:
    """Reject a restoration that would lose what the metadata does not declare."""
    inspector = sa.inspect(connection)
    schema = connection.schema_for_object(table)
    declared = {column.name.lower() for column in table.columns}
    unknown = [
        f"the column {column['name']}"
        for column in inspector.get_columns(table.name, schema)
        if column["name"].lower() not in declared and "computed" not in column
    ]
    effects = {
        (constraint.table.name, *(key.parent.name for key in constraint.elements)): effect
        for constraint, effect in _references_to(table, mapper)
    }
    own_tables = {own.name for own in ([] if mapper is None else _tables_of(mapper))} - {table.name}
    for (_, name), keys in inspector.get_multi_foreign_keys(schema).items():
        for key in keys:
            effect = effects.get((name, *key["constrained_columns"]))
            action = key.get("options", {}).get("ondelete", "").upper()
            cascades = action == "CASCADE" or action.startswith("SET")
            is_unknown = effect is None or (effect is _Effect.FAILS and cascades)
            if key["referred_table"] == table.name and is_unknown and name not in own_tables:
                unknown.append(f"the foreign key from {name} with its ondelete")
    if unknown:
        raise UnitOfWorkError(
            f"a query has deleted a removed row of {table.name}, which cannot be restored with all "
            f"its data: declare {unknown[0]} in the metadata, or run no query between removing "
            "the object and adding it again"
        )
