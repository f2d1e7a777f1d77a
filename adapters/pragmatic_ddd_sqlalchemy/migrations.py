"""Creates, upgrades and drops the library's tables in an Alembic revision.

A name stands for the same table in every release, so an old revision keeps its meaning. A change to
a table has its own function, such as ``upgrade_to_format_10``.
"""

from collections.abc import Sequence

import sqlalchemy as sa
from alembic import op

import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # or it would report false differences
from pragmatic_ddd_sqlalchemy.table_catalog import all_tables
from pragmatic_ddd_sqlalchemy.tables import creation_ddl, dialect_named
from pragmatic_ddd_sqlalchemy.upgrade import LiveTables, upgrade_statements

__all__ = ["create_tables", "drop_tables", "upgrade_to_format_10"]

_OF_FORMAT_9 = (
    "durable_subscription",
    "durable_queue",
    "durable_delivery",
    "durable_timer",
    "durable_saga",
)
_ADDED_IN_FORMAT_10 = (
    "outbox_destination",
    "outbox_format",
    "outbox_topic",
    "durable_position",
    "durable_removal",
    "durable_cancellation",
)


def create_tables(*names: str, schema: str | None = None) -> None:
    """Create library tables and their indexes. Call it in the ``upgrade`` of an Alembic revision.

    Every later release creates the same tables for the same names, so call
    ``upgrade_to_format_10`` afterwards. Constraints follow the naming convention of
    ``target_metadata``, as with ``op.create_table``.

    Args:
        *names: The default names of the tables, such as ``outbox_message``.
        schema: The schema of the tables, unless it is the connection's default.

    Raises:
        TypeError: A name is not a string. Nothing was created.
        ValueError: No name is given, a name is unknown or repeated, or the database is not
            supported. Nothing was created.
    """
    dialect = dialect_named(op.get_context().dialect.name)
    for table in _tables_named(names, schema):
        for statement in creation_ddl(table, dialect):
            op.execute(statement)


def upgrade_to_format_10(*, schema: str | None = None) -> None:
    """Change the library's tables to stored format 10. Call it in the ``upgrade`` of a revision.

    It creates ``outbox_destination``, ``outbox_format``, ``outbox_topic``, ``durable_position``,
    ``durable_removal``, ``durable_cancellation`` and the five tables of subscribers, timers and
    sagas if they are missing, and alters those of an earlier format. It skips what is already done.
    With ``alembic upgrade --sql``, it assumes the five tables of ``create_tables``.

    It changes no rows. If the service has run with an earlier format, stop it first, and run
    ``pragmatic-ddd migrate`` afterwards.

    Args:
        schema: See ``create_tables``.

    Raises:
        ValueError: The database is not supported. Nothing was changed.
    """
    context = op.get_context()
    dialect = dialect_named(context.dialect.name)
    tables = _tables_named((*_OF_FORMAT_9, *_ADDED_IN_FORMAT_10), schema, is_first=False)
    if context.as_sql:
        live = LiveTables.assumed(_tables_named(_OF_FORMAT_9, schema))
    else:
        live = LiveTables.read(op.get_bind(), tables)
    for statement in upgrade_statements(tables, live, dialect):
        op.execute(statement)


def drop_tables(*names: str, schema: str | None = None) -> None:
    """Drop library tables with all their rows, including unsent events. Call it in ``downgrade``.

    Args:
        *names: See ``create_tables``.
        schema: See ``create_tables``.

    Raises:
        TypeError: A name is not a string. Nothing was dropped.
        ValueError: No name is given, or a name is unknown or repeated. Nothing was dropped.
    """
    for table in _tables_named(names, schema):
        op.drop_table(table.name, schema=schema)


def _tables_named(
    names: Sequence[object], schema: str | None, *, is_first: bool = True
) -> list[sa.Table]:
    # New definitions: by the time an old revision runs, the target may have lost the tables.
    known = all_tables(schema, is_first=is_first)
    expected = f"expected one or more of {', '.join(sorted(known))}"
    if not names:
        raise ValueError(f"no table name was given: {expected}")
    tables = []
    for name in names:
        if not isinstance(name, str):
            raise TypeError(
                f"a table name must be a string, got {name!r}: unpack a list of names with *"
            )
        if name not in known:
            raise ValueError(f"unknown table {name!r}: {expected}")
        if names.count(name) > 1:
            raise ValueError(f"table {name!r} is named more than once")
        target = _target_metadata_of(known[name])
        defined = known if target is None else all_tables(schema, target, is_first=is_first)
        tables.append(defined[name])
    return tables


def _target_metadata_of(table: sa.Table) -> sa.MetaData | None:
    """Return the ``target_metadata`` of ``env.py``; of several, the one that has the table."""
    target = op.get_context().opts.get("target_metadata")
    if target is None or isinstance(target, sa.MetaData):
        return target
    return next((metadata for metadata in target if table.key in metadata.tables), None)
