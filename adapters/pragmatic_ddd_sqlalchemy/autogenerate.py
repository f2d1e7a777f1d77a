"""Alembic autogenerate support for the library's tables and column types.

Importing this module registers it with Alembic. Once Alembic is loaded, importing the package,
calling ``outbox_table`` or reflecting any table imports it.

A library table that is missing from the target metadata may hold unsent events, so this module
hides its removal, and that of its indexes. It also keeps the outbox's optional index, which an
operator may have created by hand.

Alembic ignores ``ddl_if`` and ``after_create``, which give the outbox partial indexes on some
databases and generated columns on others. This module hides those objects from the comparison, and
writes both forms into the revision that creates the outbox, so that it runs on every database.

It also keeps Alembic from reporting that an existing ``Versioned`` column has no server default,
and rescales the amounts of a SQLite column that becomes an ``ExactDecimalType``.

A copy of the outbox that ``to_metadata()`` has made is not recognized. Call ``outbox_table`` on the
target metadata instead.
"""

import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any, Literal

import sqlalchemy as sa
from alembic import util
from alembic.autogenerate import comparators, render_op_text, renderers
from alembic.autogenerate.api import AutogenContext
from alembic.operations import Operations, ops
from sqlalchemy.dialects import mysql

from pragmatic_ddd_sqlalchemy.backends.selection import columns_of
from pragmatic_ddd_sqlalchemy.column_types.exact_decimal import exact_type_of
from pragmatic_ddd_sqlalchemy.durable.tables import FIRST_TIMER_MESSAGE_INDEX, TIMER_MESSAGE_INDEX
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method
from pragmatic_ddd_sqlalchemy.primitives.outbox_indexes import (
    AGGREGATE_INDEX,
    GENERATED,
    GENERATED_KEYS,
    MYSQL,
    OUTBOX_DDL,
    PARTIAL_INDEX,
    index_name,
)
from pragmatic_ddd_sqlalchemy.table_catalog import definition_of
from pragmatic_ddd_sqlalchemy.tables import DDL
from pragmatic_ddd_sqlalchemy.versioned import OPTIONAL_DEFAULT

# The logging configuration in alembic.ini disables all existing loggers but Alembic's.
_logger = logging.getLogger("alembic.autogenerate.pragmatic_ddd")

_COLUMN_TYPES = "pragmatic_ddd_sqlalchemy.column_types"
_GENERATED_TYPES: dict[str, sa.types.TypeEngine[Any]] = {
    "DATETIME(6)": mysql.DATETIME(fsp=6),
    "TINYINT": mysql.TINYINT(),
}

# Since Alembic 1.18, a table's comparator runs before those of its columns unless it says so.
_AFTER_COLUMNS: dict[str, Any] = (
    {"priority": util.DispatchPriority.LAST} if hasattr(util, "DispatchPriority") else {}
)

_Rendered = str | Literal[False]


class _IndexOutbox(ops.MigrateOperation):
    """Creates the indexes of a new outbox table that differ between databases."""

    def __init__(self, table: sa.Table) -> None:
        self.table = table

    def reverse(self) -> ops.MigrateOperation:
        # Dropping the table, which follows, also drops its indexes.
        return ops.ModifyTableOps(self.table.name, [], schema=self.table.schema)

    def to_diff_tuple(self) -> tuple[str, sa.Table]:
        return ("add_outbox_indexes", self.table)

    def partial_indexes(self) -> Iterator[ops.MigrateOperation]:
        return map(ops.CreateIndexOp.from_index, _partial_indexes(self.table))

    def generated_columns(self) -> Iterator[ops.MigrateOperation]:
        table = self.table
        for name, (kind, value) in GENERATED.items():
            column = sa.Column(name, _GENERATED_TYPES[kind], sa.Computed(value, persisted=True))
            yield ops.AddColumnOp(table.name, column, schema=table.schema)
        for suffix, names in GENERATED_KEYS.items():
            name = sa.schema.conv(index_name(table, suffix))  # exempt from naming conventions
            yield ops.CreateIndexOp(name, table.name, names, schema=table.schema)


@renderers.dispatch_for(_IndexOutbox)
def _render(context: AutogenContext, operation: _IndexOutbox) -> list[str]:
    prefix = context.opts["alembic_module_prefix"] or ""
    return [
        f"if {prefix}get_context().dialect.name in {MYSQL!r}:",
        *(render_op_text(context, column) for column in operation.generated_columns()),
        "else:",
        *(render_op_text(context, index) for index in operation.partial_indexes()),
        "",  # ends the block
    ]


@Operations.implementation_for(_IndexOutbox)
def _invoke(operations: Operations, operation: _IndexOutbox) -> None:
    """Run the operation for a caller that applies ``produce_migrations`` without a revision."""
    is_mysql = operations.get_context().dialect.name in MYSQL
    for step in operation.generated_columns() if is_mysql else operation.partial_indexes():
        operations.invoke(step)


@comparators.dispatch_for("table")
def _index_new_outbox(  # Alembic's signature
    _context: AutogenContext,
    changes: ops.ModifyTableOps,
    _schema: str | None,
    _name: str,
    live: sa.Table | None,
    table: sa.Table | None,
) -> None:
    if live is None and table is not None and _is_outbox(table):
        changes.ops.append(_IndexOutbox(table))


class _RescaleAmounts(ops.MigrateOperation):
    """Converts a SQLite column's amounts to or from scaled integers, which Alembic only copies."""

    def __init__(self, statement: str, reverse_statement: str) -> None:
        self.statement = statement
        self.reverse_statement = reverse_statement

    def reverse(self) -> ops.MigrateOperation:
        return _RescaleAmounts(self.reverse_statement, self.statement)

    def to_diff_tuple(self) -> tuple[str, str]:
        return ("rescale_amounts", self.statement)


@renderers.dispatch_for(_RescaleAmounts)
def _render_rescaling(context: AutogenContext, operation: _RescaleAmounts) -> list[str]:
    prefix = context.opts["alembic_module_prefix"] or ""
    return [
        f"if {prefix}get_context().dialect.name == 'sqlite':",
        "# ExactDecimalType stores scaled integers on SQLite. Remove this if the application",
        "# has already written this column with that type, or the amounts are scaled twice.",
        f"{prefix}execute({operation.statement!r})",
        "",  # ends the block
    ]


@Operations.implementation_for(_RescaleAmounts)
def _invoke_rescaling(operations: Operations, operation: _RescaleAmounts) -> None:
    if operations.get_context().dialect.name == "sqlite":
        operations.get_context().execute(operation.statement)


@comparators.dispatch_for("table", **_AFTER_COLUMNS)
def _rescale_changed_columns(
    context: AutogenContext, changes: ops.ModifyTableOps, *_: object
) -> None:
    """Put a rescaling before each change of a type to ``ExactDecimalType``.

    No other change can be recognized, because SQLite reports that type as a plain BIGINT.
    """
    if columns_of(context.dialect).has_exact_decimals:
        return
    preparer = context.dialect.identifier_preparer
    table = preparer.format_table(sa.table(changes.table_name, schema=changes.schema))
    for change in list(changes.ops):
        if not isinstance(change, ops.AlterColumnOp) or change.modify_type is None:
            continue
        exact = exact_type_of(change.modify_type.dialect_impl(context.dialect))
        if (
            exact is not None
            and exact.scale
            and not isinstance(change.existing_type, sa.BigInteger)
        ):
            column = preparer.quote(change.column_name)
            assignment = f"UPDATE {table} SET {column} ="  # noqa: S608  # the names are quoted
            rescaling = _RescaleAmounts(
                f"{assignment} CAST(ROUND({column} * {10**exact.scale}) AS INTEGER)",
                f"{assignment} {column} / {10**exact.scale}.0",
            )
            changes.ops.insert(changes.ops.index(change), rescaling)


@comparators.dispatch_for("schema")
def _import_column_types(context: AutogenContext, *_: object) -> None:
    """Extend ``render_item``, because Alembic does not import the custom types that it renders."""
    context.opts["render_item"] = functools.partial(_render_item, context.opts.get("render_item"))


def _render_item(
    configured: Callable[[str, object, AutogenContext], _Rendered] | None,
    kind: str,
    item: object,
    context: AutogenContext,
) -> _Rendered:
    rendered = configured(kind, item, context) if configured else False
    modules = (cls.__module__ for cls in type(item).__mro__)
    if rendered is not False or not any(name.startswith(f"{_COLUMN_TYPES}.") for name in modules):
        return rendered
    context.imports.add(f"import {_COLUMN_TYPES}")
    # Only Alembic renders variants. Otherwise, bypass user_module_prefix, which names other types.
    if getattr(item, "_variant_mapping", None):
        return False
    return repr(item) if repr(item).startswith("sa.") else f"{_COLUMN_TYPES}.{item!r}"


def _is_outbox(table: sa.Table) -> bool:
    return table.info.get(DDL) == OUTBOX_DDL


def _partial_indexes(table: sa.Table) -> list[sa.Index]:
    partial = (index for index in table.indexes if PARTIAL_INDEX in index.info)
    return sorted(partial, key=lambda index: str(index.name))


def _is_hidden(context: AutogenContext, item: object, *, is_live: bool) -> bool:
    """Return whether Alembic would report a false difference for this column or index."""
    if not isinstance(item, sa.Column | sa.Index) or item.table is None:
        return False
    table = _outbox_for(context, item.table)
    if table is None:
        return False
    is_mysql = context.dialect.name in MYSQL
    if isinstance(item, sa.Column):
        if item.name == "id":
            # With compare_server_default, Alembic expects an identity on every database.
            return context.dialect.name != "postgresql"
        return is_mysql and item.name in GENERATED
    if is_live:
        return is_mysql and item.name in [index_name(table, key) for key in GENERATED_KEYS]
    return PARTIAL_INDEX in item.info and (
        is_mysql or not context.inspector.has_table(table.name, table.schema)
    )


def _outbox_for(context: AutogenContext, table: sa.Table) -> sa.Table | None:
    """Return the outbox in the target metadata that a defined or reflected table stands for."""
    default = context.dialect.default_schema_name
    wanted = (table.schema or default, table.name)
    for outbox in filter(_is_outbox, context.sorted_tables):
        if (outbox.schema or default, outbox.name) == wanted:
            return outbox
    return None


def _is_kept(context: AutogenContext, live: object) -> bool:
    """Return whether the library needs a reflected object that the target metadata lacks."""
    if not isinstance(live, sa.Table | sa.Column | sa.Index | sa.UniqueConstraint):
        return False
    table = live if isinstance(live, sa.Table) else live.table
    if table is None or (definition := definition_of(table)) is None:
        return False
    if isinstance(live, sa.Table):
        _log_kept(live, definition)
        return True
    # The metadata has a copy of the table, or a model that maps a part of it.
    if isinstance(live, sa.Column):
        return live.name in definition.c or (_is_outbox(definition) and live.name in GENERATED)
    if live.name == FIRST_TIMER_MESSAGE_INDEX:  # it goes only if the revision replaces it
        defined = {str(index.name) for target in context.sorted_tables for index in target.indexes}
        return TIMER_MESSAGE_INDEX not in defined
    is_optional = _is_outbox(definition) and live.name == index_name(table, AGGREGATE_INDEX)
    return is_optional or any(
        live.name == str(index.name).replace(definition.name, table.name, 1)
        for index in _indexes_of(definition)
    )


def _log_kept(live: sa.Table, definition: sa.Table) -> None:
    arguments = repr(live.name) + (f", schema={live.schema!r}" if live.schema else "")
    call = f"pragmatic_ddd_sqlalchemy.migrations.drop_tables({arguments})"
    if live.name != definition.name:
        call = f"op.drop_table({arguments}), because drop_tables takes only the default names"
    _logger.info(
        "Keeping the pragmatic-ddd table %r, which is not in target_metadata. To drop it with its "
        "rows, write a revision that calls %s",
        live.fullname,
        call,
    )


def _indexes_of(table: sa.Table) -> list[sa.Index | sa.UniqueConstraint]:
    unique = [item for item in table.constraints if isinstance(item, sa.UniqueConstraint)]
    return [*table.indexes, *unique]


def _is_needless_rename(context: AutogenContext, item: object) -> bool:
    """Return whether an outbox index exists, and works, under a name from a naming convention.

    Releases up to 0.5.0 applied the convention. Alembic would drop and rebuild such an index.
    """
    if not isinstance(item, sa.Index | sa.UniqueConstraint) or item.table is None:
        return False
    database = context.dialect.name
    if database in MYSQL or (database == "sqlite" and isinstance(item, sa.Index)):
        return False  # statements name the index, so it must be renamed
    outbox = _outbox_for(context, item.table)
    if outbox is None or not context.inspector.has_table(outbox.name, outbox.schema):
        return False
    for index in _indexes_of(outbox):
        old_name = _conventional_name(index, outbox, context.dialect)
        if old_name != index.name and item.name in (old_name, index.name):
            indexes = context.inspector.get_indexes(outbox.name, outbox.schema)
            unique = context.inspector.get_unique_constraints(outbox.name, outbox.schema)
            return any(live["name"] == old_name for live in (*indexes, *unique))
    return False


def _conventional_name(
    index: sa.Index | sa.UniqueConstraint, table: sa.Table, dialect: sa.Dialect
) -> str:
    """Return the name that an index would have in the database if it were not exempt."""
    name = "".join(str(index.name))  # a plain string, without the exemption
    names = index.columns.keys()
    is_index = isinstance(index, sa.Index)
    copy = sa.Index(name, *names) if is_index else sa.UniqueConstraint(*names, name=name)
    metadata = sa.MetaData(table.schema, naming_convention=table.metadata.naming_convention)
    sa.Table(table.name, metadata, *(sa.Column(column, sa.Text) for column in names), copy)
    # It shortens a name that is too long.
    return str(dialect.identifier_preparer.format_constraint(copy)).strip('"')


def _assume_optional_default(item: object, live: object) -> None:
    """Give a reflected version column the default. Hiding it would hide its other differences."""
    is_optional = isinstance(item, sa.Column) and OPTIONAL_DEFAULT in item.info
    if is_optional and isinstance(live, sa.Column) and live.server_default is None:
        live.server_default = sa.DefaultClause(sa.text("1"))


def _filter_object(  # noqa: PLR0917  # Alembic's signature
    run_filters: Callable[..., bool],
    context: AutogenContext,
    object_: object,
    name: object,
    type_: str,
    reflected: bool,  # noqa: FBT001  # as above
    compare_to: object,
) -> bool:
    _assume_optional_default(object_, compare_to)
    if _is_hidden(context, object_, is_live=reflected) or _is_needless_rename(context, object_):
        return False
    if not run_filters(context, object_, name, type_, reflected, compare_to):
        return False
    is_removed = reflected and compare_to is None
    return not (is_removed and _is_kept(context, object_))


# Only env.py can pass include_object. Removing the operations afterwards would be too late,
# because Alembic has then logged them as detected changes.
wrap_method(AutogenContext, "run_object_filters", _filter_object)
