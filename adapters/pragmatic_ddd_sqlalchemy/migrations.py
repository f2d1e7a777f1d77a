"""Creates and drops the library's tables in an Alembic revision.

A name stands for the same table in every release, so an old revision keeps its meaning. If a table
ever has to change, its first definition must stay here, and the change needs its own function.
"""

from collections.abc import Sequence

import sqlalchemy as sa
from alembic import op

import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # or it would report false differences
from pragmatic_ddd_sqlalchemy.table_catalog import all_tables
from pragmatic_ddd_sqlalchemy.tables import creation_ddl, dialect_named

__all__ = ["create_tables", "drop_tables"]


def create_tables(*names: str, schema: str | None = None) -> None:
    """Create library tables and their indexes. Call it in the ``upgrade`` of an Alembic revision.

    Every later release creates the same tables for the same names. Constraints follow the naming
    convention of ``target_metadata``, as with ``op.create_table``.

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


def _tables_named(names: Sequence[object], schema: str | None) -> list[sa.Table]:
    # New definitions: by the time an old revision runs, the target may have lost the tables.
    known = all_tables(schema)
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
        tables.append(known[name] if target is None else all_tables(schema, target)[name])
    return tables


def _target_metadata_of(table: sa.Table) -> sa.MetaData | None:
    """Return the ``target_metadata`` of ``env.py``; of several, the one that has the table."""
    target = op.get_context().opts.get("target_metadata")
    if target is None or isinstance(target, sa.MetaData):
        return target
    return next((metadata for metadata in target if table.key in metadata.tables), None)
