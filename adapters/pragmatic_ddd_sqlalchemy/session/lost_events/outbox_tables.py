"""Whether the process has an outbox, and whether a database has an outbox table."""

import contextlib

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.connections.engine import is_autocommit
from pragmatic_ddd_sqlalchemy.tables import outbox_message

# The schema and the table name of each outbox that this process has ever created. An entry is never
# removed, so that the outcome of a commit does not depend on the garbage collector.
_created: set[tuple[str | None, str]] = set()


def register_outbox(table: sa.Table) -> None:
    """Record that the process has created an outbox, as every application does."""
    _created.add((table.schema, table.name))


def process_has_outbox() -> bool:
    """Return whether the process has ever created an outbox."""
    return bool(_created)


def has_outbox_table(connection: sa.Connection) -> bool:
    """Return whether a database has the default outbox table, or one that this process uses.

    The result is not cached, because a migration may create the table at any time. If the catalog
    cannot be read, the result is ``False`` and the caller's transaction remains usable.
    """
    backend = find_backend(connection.dialect.name)
    if backend is None:
        return False
    error_aborts = not (backend.rollbacks.continues_after_rollback or is_autocommit(connection))
    try:
        with connection.begin_nested() if error_aborts else contextlib.nullcontext():
            return _find_table(connection)
    except sa.exc.DBAPIError:
        if connection.invalidated:
            raise
        return False


def _find_table(connection: sa.Connection) -> bool:
    translations = connection.get_execution_options().get("schema_translate_map") or {}
    tables = _created | {(outbox_message.schema, outbox_message.name)}
    wanted = {(translations.get(schema, schema) or None, name) for schema, name in tables}
    schemas = {schema for schema, _ in wanted}
    inspector = sa.inspect(connection)
    if schemas != {None}:  # listing the tables of a missing schema can be an error
        schemas &= {None, *inspector.get_schema_names()}
    # Not has_table, which fails on MySQL for a user whose privileges are granted by table.
    return any(
        (schema, name) in wanted for schema in schemas for name in inspector.get_table_names(schema)
    )
