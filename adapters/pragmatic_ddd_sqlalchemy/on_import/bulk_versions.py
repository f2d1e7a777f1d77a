"""Makes a bulk UPDATE advance the version of each root that it changes, unless it sets the version.

Otherwise a transaction that has loaded the root earlier would pass its version check, and overwrite
the change. Two mechanisms do this, with or without an application:

- The column's ``onupdate`` covers statements on the ``Table``.
- A statement on the class gets ``version + 1`` as a value. SQLAlchemy then increments the version
  of a loaded root, so a stale one stays stale. After an ``onupdate``, it would reload the version.

A statement in a flush listener keeps the version.
"""

import weakref
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import Mapper, RelationshipProperty, Session
from sqlalchemy.sql import visitors
from sqlalchemy.sql.compiler import SQLCompiler

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.instrumentation.bulk_statements import (
    SKIP_INVARIANTS,
    BulkStatement,
    intercept,
)
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener

_SYNCHRONIZE = "synchronize_session"
# The attribute with an upsert's assignments, for each kind of clause.
_UPSERT_VALUES = {
    "on_conflict_do_update": "update_values_to_set",
    "on_duplicate_key_update": "update",
}

# A bound parameter's function receives no connection by which to find the session.
_last_flushed: ContextVar[weakref.ref[Session] | None] = ContextVar("last_flushed", default=None)
_tables_with_post_update: weakref.WeakSet[sa.Table] = weakref.WeakSet()


class _NextVersion(sa.ColumnElement[int]):
    """The ``onupdate`` of a version column, which the copies of its table share."""

    inherit_cache = True

    def __init__(self, column: sa.Column[Any]) -> None:
        self.column = column
        self.step = sa.bindparam("version_step", callable_=_step, type_=sa.Integer, unique=True)


@compiles(_NextVersion)
def _compile_next_version(element: _NextVersion, compiler: SQLCompiler, **options: Any) -> str:  # noqa: ANN401  # passed on
    """Read the version from the table that is updated, which may come from ``to_metadata``."""
    table = cast("sa.Update", compiler.current_executable).table
    own_columns = (column for column in table.columns if _onupdate_of(column) is element)
    version = next(own_columns, element.column)  # MySQL can also update a second table
    return f"{compiler.process(version, **options)} + {compiler.process(element.step, **options)}"


def _onupdate_of(column: object) -> object:
    return getattr(getattr(column, "onupdate", None), "arg", None)


def _counter_of(mapper: Mapper[Any]) -> sa.Column[Any] | None:
    """Return a root's integer version column, unless the program or the database maintains it."""
    column = mapper.version_id_col
    if not issubclass(mapper.class_, AggregateRoot) or not isinstance(column, sa.Column):
        return None
    table: sa.FromClause = column.table
    if not isinstance(table, sa.Table):  # the class is mapped to a query
        return None
    is_integer = isinstance(getattr(column.type, "impl_instance", column.type), sa.Integer)
    return column if is_integer and mapper.version_id_generator is not False else None


def _add_onupdate(mapper: Mapper[Any], _cls: type) -> None:
    column = _counter_of(mapper)
    if column is None or column.onupdate is not None or column.table in _tables_with_post_update:
        return
    column.onupdate = sa.ColumnDefault(_NextVersion(column), for_update=True)


def _note_flush(session: Session, _context: object, _instances: object) -> None:
    _last_flushed.set(weakref.ref(session))


def _step() -> int:
    """Keep the version in a flush listener, such as one that maintains a counter.

    The flush would otherwise conflict with itself if it also writes that root.
    """
    reference = _last_flushed.get()
    session = None if reference is None else reference()
    return 0 if session is not None and session._flushing else 1  # noqa: SLF001


def _exempt_post_updates(mapper: Mapper[Any], _cls: type) -> None:
    """Keep a new root at version 1. The UPDATE that completes its INSERT sets no version."""
    tables = {
        foreign_key.table
        for relationship in mapper.iterate_properties
        if isinstance(relationship, RelationshipProperty) and relationship.post_update
        for _, foreign_key in relationship.synchronize_pairs
    }
    for table in tables:
        if isinstance(table, sa.Table):
            _tables_with_post_update.add(table)
            for column in table.columns:
                if isinstance(_onupdate_of(column), _NextVersion):
                    column.onupdate = None


def _advance_in_update(bulk: BulkStatement) -> None:
    column = _counter_of(bulk.mapper)
    statement = bulk.statement
    # With a list of rows, SQLAlchemy checks and advances each version itself.
    if column is None or isinstance(bulk.parameters, list) or not isinstance(statement, sa.Update):
        return
    # A step of 0 is assigned too. After the onupdate, a stale root would reload its version.
    step = _step()
    parameters = bulk.parameters if isinstance(bulk.parameters, Mapping) else {}
    if _includes(column, [*(statement._values or ()), *parameters]):  # noqa: SLF001
        return
    if bulk.mapper.local_table is not column.table:
        if step:
            _advance_in_base_table(bulk, column, parameters)
        return
    name = bulk.mapper.get_property_by_column(column).key
    version = getattr(statement.table.entity_namespace, name)
    try:
        bulk.statement = statement.values({version: version + step})
    except sa.exc.InvalidRequestError:  # it has ordered_values(), so the onupdate must do
        return
    if step and bulk.option(_SYNCHRONIZE, "auto") == "auto" and _has_loaded_roots(bulk):
        # Evaluated in Python, the WHERE clause could match a stale root, and make it look current.
        bulk.options = {**bulk.options, _SYNCHRONIZE: "fetch"}


def _advance_in_base_table(
    bulk: BulkStatement, column: sa.Column[Any], parameters: Mapping[str, object]
) -> None:
    """Advance the versions first, because the statement writes only its subclass's own table."""
    mapper = bulk.mapper
    owners = [base for base in mapper.iterate_to_root() if base.local_table is column.table]
    if not owners:
        return
    owner = owners[-1]
    keys = [mapper.get_property_by_column(part) for part in owner.primary_key]
    own_columns = [part for key in keys for part in key.columns if part.table is mapper.local_table]
    if len(own_columns) != len(keys):  # the subclass maps its key under other names
        own_columns = list(mapper.local_table.primary_key)
    matching = sa.select(*own_columns)
    if (condition := bulk.statement.whereclause) is not None:
        _check_ignores_version(mapper, condition, column)
        matching = matching.where(condition)
    # With DISTINCT, MySQL accepts a condition that reads the updated table.
    rows = matching.distinct().params(parameters).subquery()
    # The condition may read a column that has an onupdate, so those must keep their values.
    values: dict[object, object] = {
        prop.class_attribute: prop.class_attribute
        for prop in owner.column_attrs
        if _onupdate_of(prop.columns[0]) is not None
    }
    version = owner.get_property_by_column(column).class_attribute
    values[version] = version + 1
    statement = sa.update(owner).where(sa.tuple_(*owner.primary_key).in_(sa.select(rows)))
    is_synchronized = bulk.option(_SYNCHRONIZE, "auto") and _has_loaded_roots(bulk)
    options = {
        SKIP_INVARIANTS: True,
        _SYNCHRONIZE: "fetch" if is_synchronized else False,
        "autoflush": bulk.option("autoflush", default=True),
    }
    if (schemas := bulk.option("schema_translate_map")) is not None:
        options["schema_translate_map"] = schemas
    bulk.session.execute(statement.values(values), execution_options=options)


def _check_ignores_version(
    mapper: Mapper[Any], condition: sa.ColumnElement[bool], version: sa.Column[Any]
) -> None:
    for part in visitors.iterate(condition):
        if isinstance(part, sa.ColumnClause) and part.shares_lineage(version):
            raise UnitOfWorkError(
                f"an UPDATE of {mapper.class_.__name__} cannot have the version in its WHERE "
                "clause, because the version is in another table and is advanced first: load the "
                "aggregates and change them, or execute an UPDATE on each Table"
            )


def _advance_in_upsert(bulk: BulkStatement) -> None:
    """SQLAlchemy applies no ``onupdate`` to an upsert, and has no public way to change one."""
    column = _counter_of(bulk.mapper)
    statement = bulk.statement
    if column is None or bulk.mapper.local_table is not column.table:
        return
    clause = statement._post_values_clause if isinstance(statement, sa.Insert) else None  # noqa: SLF001
    name = _UPSERT_VALUES.get(getattr(clause, "__visit_name__", ""))
    if clause is None or name is None:
        return
    values = getattr(clause, name)  # a dict, or a list of pairs in SQLAlchemy 2.0
    advanced = dict(values)
    target = next((target for target in advanced if _includes(column, [target])), column.key)
    given = advanced.get(target)
    next_version = column + _step()
    if given is None:
        advanced[target] = next_version
    elif isinstance(given, sa.Column) and isinstance(given.table, sa.Alias):
        # An upsert of all columns takes the version of the new row, which is 1 by default.
        advanced[target] = sa.case((given > column, given), else_=next_version)
    else:
        return
    clause = clause._clone()  # noqa: SLF001
    setattr(clause, name, advanced if isinstance(values, dict) else list(advanced.items()))
    bulk.statement = statement.execution_options()  # a copy
    bulk.statement._post_values_clause = clause  # noqa: SLF001


def _includes(column: sa.Column[Any], targets: Iterable[object]) -> bool:
    """Return whether a column is among the targets of assignments, which are columns or keys."""
    return any(getattr(target, "key", target) == column.key for target in targets)


def _has_loaded_roots(bulk: BulkStatement) -> bool:
    return any(isinstance(instance, bulk.mapper.class_) for instance in bulk.session)


add_listener(Session, "before_flush", _note_flush, insert=True)
intercept("update", _advance_in_update)
intercept("insert", _advance_in_upsert)
# A statement on the table may run before the mapper is configured.
add_listener(AggregateRoot, "after_mapper_constructed", _add_onupdate, propagate=True)
# For the classes that were mapped before this import.
add_listener(Mapper, "mapper_configured", _add_onupdate)
add_listener(Mapper, "mapper_configured", _exempt_post_updates)
