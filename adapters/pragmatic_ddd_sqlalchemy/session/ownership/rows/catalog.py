"""What deleting a row does to other tables, according to the models and to the database.

The two can differ: only a migration may have a cascade, SQLite ignores foreign keys by default, and
the models may declare a table that does not exist yet, or that this user cannot read.
"""

import enum
import functools
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, cast
from weakref import WeakKeyDictionary

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import ONETOMANY, Mapper

from pragmatic_ddd_sqlalchemy.backends.interfaces.errors import Cause
from pragmatic_ddd_sqlalchemy.backends.interfaces.user_tables import IncomingKey
from pragmatic_ddd_sqlalchemy.backends.selection import user_tables_of
from pragmatic_ddd_sqlalchemy.errors import causes_of
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import tables_of
from pragmatic_ddd_sqlalchemy.session.structure.loading import UNCACHED

_CACHE_SECONDS = 60  # a migration can run while the process does
_TEMPORARY = Cause.OUTAGE | Cause.ABORTED_BY_PEER | Cause.LOCK_TIMEOUT | Cause.DATABASE_LOCKED


class Effect(enum.Enum):
    """What deleting a row does to the rows that refer to it."""

    DELETES = enum.auto()
    CLEARS_KEY = enum.auto()
    DELETES_OBJECTS = enum.auto()  # the session loads and deletes them
    LEFT_TO_DATABASE = enum.auto()  # the models have passive_deletes, but no ondelete
    FAILS = enum.auto()
    NOTHING = enum.auto()  # the database does not check the key, or only at the commit


References = Mapping[sa.ForeignKeyConstraint, Effect]


@attrs.frozen
class _Cache:
    expires_at: float
    results: dict[Hashable, object] = attrs.field(factory=dict)


_caches: WeakKeyDictionary[sa.Dialect, _Cache] = WeakKeyDictionary()  # one for each engine


@attrs.define(eq=False)
class Catalog:
    """One transaction's view of the database. A result does not change while it lasts."""

    _in_use: dict[sa.Dialect, _Cache] = attrs.field(factory=dict)

    def references(
        self, connection: sa.Connection, table: sa.Table, mapper: Mapper[Any] | None
    ) -> References:
        """Like ``declared_references``, but ask the database about keys without ``ondelete``."""
        references = dict(declared_references(table, mapper))
        for key, effect in references.items():
            if effect is Effect.DELETES_OBJECTS:
                continue
            if not self._cached(_exists, connection, key.table):
                references[key] = Effect.NOTHING
            elif effect in (Effect.FAILS, Effect.LEFT_TO_DATABASE):
                references[key] = self._cached(_effect_in_database, connection, key)
        return references

    def cascades(self, connection: sa.Connection, key: sa.ForeignKeyConstraint) -> bool:
        """Return whether the database itself deletes or changes rows through a foreign key."""
        effect = self._cached(_effect_in_database, connection, key)
        return effect in (Effect.DELETES, Effect.CLEARS_KEY)

    def can_search(self, connection: sa.Connection, key: sa.ForeignKeyConstraint) -> bool:
        """Return whether this user can read the columns of a foreign key."""
        exists = self._cached(_exists, connection, key.table)
        return exists and self._cached(_can_search, connection, key)

    def can_copy(self, connection: sa.Connection, table: sa.Table) -> bool:
        """Return whether this user can read all declared columns of a table, and lock its rows."""
        return self._cached(_can_copy, connection, table)

    def has_undeclared_unique_key(self, connection: sa.Connection, table: sa.Table) -> bool:
        """Return whether a table has more unique or exclusion constraints than the models show."""
        return self._cached(_has_undeclared_unique_key, connection, table)

    def gaps(
        self, connection: sa.Connection, table: sa.Table, mapper: Mapper[Any] | None
    ) -> Iterator[str]:
        """Yield what a copy of a deleted row may have missed. This reads the catalog afresh."""
        declared = {column.name.lower() for column in table.columns}
        schema = connection.schema_for_object(table)
        for column in sa.inspect(connection).get_columns(table.name, schema):
            if column["name"].lower() not in declared and "computed" not in column:
                yield f"the metadata does not declare the column {column['name']}"
        references = self.references(connection, table, mapper)
        own_tables = {own.name for own in tables_of(mapper) if own is not table} if mapper else ()
        for actual in user_tables_of(connection.dialect).incoming_keys(connection, table):
            if _effect_of_action(actual.action) is Effect.FAILS or actual.table in own_tables:
                continue
            if actual.hides_rows:
                yield f"row-level security may have hidden rows of {actual.table}"
            if not _was_followed(connection, actual, references):
                yield (
                    f"the metadata does not declare the foreign key from {actual.table} with its "
                    "ondelete"
                )

    def _cached[SubjectT: sa.Table | sa.ForeignKeyConstraint, T](
        self,
        read: Callable[[sa.Connection, SubjectT], T],
        connection: sa.Connection,
        subject: SubjectT,
    ) -> T:
        dialect = connection.dialect
        if dialect not in self._in_use:
            now = time.monotonic()
            if dialect not in _caches or _caches[dialect].expires_at <= now:
                _caches[dialect] = _Cache(expires_at=now + _CACHE_SECONDS)
            self._in_use[dialect] = _caches[dialect]
        results = self._in_use[dialect].results
        table = subject if isinstance(subject, sa.Table) else subject.table
        question = read, subject, connection.schema_for_object(table)
        if question not in results:
            results[question] = read(connection, subject)
        return cast("T", results[question])


# The models


def declared_references(table: sa.Table, mapper: Mapper[Any] | None) -> References:
    """Return the foreign keys to a table, whose rows the session deletes if ``mapper`` is set."""
    return _find_references(table, mapper, len(table.metadata.tables))


def cascaded_tables(deleted: Iterable[Mapper[Any]]) -> set[sa.Table]:
    """Return the tables from which the database may delete rows along with some classes."""
    found: set[sa.Table] = set()
    pending = [
        declared_references(table, mapper) for mapper in deleted for table in tables_of(mapper)
    ]
    while pending:
        for key, effect in pending.pop().items():
            if effect in (Effect.DELETES, Effect.LEFT_TO_DATABASE) and key.table not in found:
                found.add(key.table)
                pending.append(declared_references(key.table, None))
    return found


@functools.lru_cache(maxsize=1000)
def _find_references(table: sa.Table, mapper: Mapper[Any] | None, _table_count: int) -> References:
    return {
        constraint: _declared_effect(constraint, mapper)
        for other in list(table.metadata.tables.values())
        for constraint in other.foreign_key_constraints
        if _refers_to(constraint, table) and not _joins_subclass(constraint, mapper)
    }


def _refers_to(constraint: sa.ForeignKeyConstraint, table: sa.Table) -> bool:
    try:
        return constraint.referred_table is table
    except sa.exc.NoReferenceError:  # its target is not declared
        return False


def _joins_subclass(constraint: sa.ForeignKeyConstraint, mapper: Mapper[Any] | None) -> bool:
    is_own = mapper is not None and constraint.table in mapper.tables
    return is_own and set(constraint.columns) == set(constraint.table.primary_key)


def _declared_effect(constraint: sa.ForeignKeyConstraint, mapper: Mapper[Any] | None) -> Effect:
    effect = _effect_of_action((constraint.ondelete or "").upper())
    if effect is Effect.DELETES:
        return effect
    for relationship in () if mapper is None else mapper.relationships:
        columns = {column for _, column in relationship.synchronize_pairs}
        if relationship.viewonly or columns != set(constraint.columns):
            continue
        if relationship.secondary is not None:
            return Effect.DELETES
        if relationship.direction is ONETOMANY:
            if relationship.cascade.delete:
                is_passive = relationship.passive_deletes
                return Effect.LEFT_TO_DATABASE if is_passive else Effect.DELETES_OBJECTS
            effect = Effect.CLEARS_KEY
    return effect


def _effect_of_action(action: str) -> Effect:
    if action == "CASCADE":
        return Effect.DELETES
    return Effect.CLEARS_KEY if action.startswith("SET") else Effect.FAILS


def _was_followed(connection: sa.Connection, actual: IncomingKey, references: References) -> bool:
    """Return whether a copy includes what a cascading key of the database has changed."""
    for key, effect in references.items():
        schema = connection.schema_for_object(key.table) or connection.dialect.default_schema_name
        is_same_table = key.table.name == actual.table and actual.schema in (None, schema)
        if is_same_table and {column.name for column in key.columns} == set(actual.columns):
            if effect is Effect.CLEARS_KEY and key.ondelete:
                return actual.action != "CASCADE"
            return effect not in (Effect.FAILS, Effect.NOTHING)
    return False


# The database


def _exists(connection: sa.Connection, table: sa.Table) -> bool:
    try:
        return sa.inspect(connection).has_table(table.name, connection.schema_for_object(table))
    except sa.exc.DBAPIError as error:
        if Cause.DENIED in causes_of(error):  # MySQL does not say whether it exists
            return True
        raise


def _effect_in_database(connection: sa.Connection, key: sa.ForeignKeyConstraint) -> Effect:
    try:
        action = user_tables_of(connection.dialect).delete_action(connection, key)
    except sa.exc.DBAPIError as error:
        if Cause.DENIED in causes_of(error):
            return Effect.DELETES  # it may, so a restoration needs a copy of that table
        raise
    return Effect.NOTHING if action is None else _effect_of_action(action)


def _has_undeclared_unique_key(connection: sa.Connection, table: sa.Table) -> bool:
    constraint_count = sum(isinstance(key, sa.UniqueConstraint) for key in table.constraints)
    index_count = sum(index.unique and len(index.columns) > 0 for index in table.indexes)
    actual_count = user_tables_of(connection.dialect).count_unique_keys(connection, table)
    return actual_count > constraint_count + index_count


def _can_search(connection: sa.Connection, key: sa.ForeignKeyConstraint) -> bool:
    return _is_accepted(connection, sa.select(*key.columns))


def _can_copy(connection: sa.Connection, table: sa.Table) -> bool:
    return _is_accepted(connection, sa.select(table).with_for_update())


def _is_accepted(connection: sa.Connection, query: sa.Select[Any]) -> bool:
    try:
        with user_tables_of(connection.dialect).surviving_errors(connection):
            connection.execute(query.where(sa.false()), execution_options=UNCACHED).all()
    except sa.exc.DBAPIError as error:
        if error.connection_invalidated or causes_of(error) & _TEMPORARY:
            raise
        return False
    return True
