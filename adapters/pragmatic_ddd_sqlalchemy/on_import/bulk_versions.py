"""Makes a bulk UPDATE advance the version of each root that it changes, unless it sets the version.

Otherwise a transaction that has loaded the root earlier would pass its version check, and overwrite
the change. Two mechanisms do this, with or without an application:

- The column's ``onupdate`` covers statements on the ``Table``, except during a flush.
- A statement on the class gets ``version + 1`` as a value. SQLAlchemy then increments the version
  of a loaded root, so a stale one stays stale. After an ``onupdate``, it would reload the version.
"""

import weakref
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, RelationshipProperty, Session

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.instrumentation.bulk_statements import (
    SKIP_INVARIANTS,
    BulkStatement,
    intercept,
)
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener

_HAS_OUR_ONUPDATE = "pragmatic_ddd.onupdate"  # a key in Column.info
_HAS_POST_UPDATE = "pragmatic_ddd.post_update"  # a key in Table.info
_SYNCHRONIZE = "synchronize_session"
# The attribute with an upsert's assignments, for each kind of clause.
_UPSERT_VALUES = {
    "on_conflict_do_update": "update_values_to_set",
    "on_duplicate_key_update": "update",
}

# A bound parameter's function receives no connection by which to find the session.
_last_flushed: ContextVar[weakref.ref[Session] | None] = ContextVar("last_flushed", default=None)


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
    if column is None or column.onupdate is not None or _HAS_POST_UPDATE in column.table.info:
        return
    step = sa.bindparam("version_step", callable_=_step, type_=sa.Integer, unique=True)
    column.onupdate = sa.ColumnDefault(column + step, for_update=True)
    column.info[_HAS_OUR_ONUPDATE] = True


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
            table.info[_HAS_POST_UPDATE] = True
            for column in table.columns:
                if column.info.pop(_HAS_OUR_ONUPDATE, False):
                    column.onupdate = None


def _advance_in_update(bulk: BulkStatement) -> None:
    column = _counter_of(bulk.mapper)
    statement = bulk.statement
    # With a list of rows, SQLAlchemy checks and advances each version itself.
    if column is None or isinstance(bulk.parameters, list) or not isinstance(statement, sa.Update):
        return
    parameters = bulk.parameters if isinstance(bulk.parameters, Mapping) else {}
    if _includes(column, [*(statement._values or ()), *parameters]):  # noqa: SLF001
        return
    if bulk.mapper.local_table is not column.table:
        _advance_in_base_table(bulk, column, parameters)
        return
    name = bulk.mapper.get_property_by_column(column).key
    version = getattr(statement.table.entity_namespace, name)
    try:
        bulk.statement = statement.values({version: version + 1})
    except sa.exc.InvalidRequestError:  # it has ordered_values(), so the onupdate must do
        return
    if bulk.option(_SYNCHRONIZE, "auto") == "auto" and _has_loaded_roots(bulk):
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
    if bulk.statement.whereclause is not None:
        matching = matching.where(bulk.statement.whereclause)
    # With DISTINCT, MySQL accepts a condition that reads the updated table.
    rows = matching.distinct().params(parameters).subquery()
    version = getattr(owner.class_, owner.get_property_by_column(column).key)
    statement = sa.update(owner).where(sa.tuple_(*owner.primary_key).in_(sa.select(rows)))
    is_synchronized = bulk.option(_SYNCHRONIZE, "auto") and _has_loaded_roots(bulk)
    options = {
        SKIP_INVARIANTS: True,
        _SYNCHRONIZE: "fetch" if is_synchronized else False,
        "autoflush": bulk.option("autoflush", default=True),
    }
    if (schemas := bulk.option("schema_translate_map")) is not None:
        options["schema_translate_map"] = schemas
    bulk.session.execute(statement.values({version: version + 1}), execution_options=options)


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
    if _includes(column, dict(values)):
        return
    advanced = {**dict(values), column.key: column + 1}
    clause = clause._clone()  # noqa: SLF001
    setattr(clause, name, advanced if isinstance(values, dict) else list(advanced.items()))
    bulk.statement = statement.execution_options()  # a copy
    bulk.statement._post_values_clause = clause  # noqa: SLF001


def _includes(column: sa.Column[Any], targets: Iterable[object]) -> bool:
    """Return whether a column is among the targets of assignments, which are columns or keys."""
    return any(getattr(target, "key", target) == column.key for target in targets)


def _has_loaded_roots(bulk: BulkStatement) -> bool:
    session = bulk.session
    instances = (*session.identity_map.values(), *session.new)
    return any(isinstance(instance, bulk.mapper.class_) for instance in instances)


add_listener(Session, "before_flush", _note_flush, insert=True)
intercept("update", _advance_in_update)
intercept("insert", _advance_in_upsert)
# A statement on the table may run before the mapper is configured.
add_listener(AggregateRoot, "after_mapper_constructed", _add_onupdate, propagate=True)
# For the classes that were mapped before this import.
add_listener(Mapper, "mapper_configured", _add_onupdate)
add_listener(Mapper, "mapper_configured", _exempt_post_updates)
