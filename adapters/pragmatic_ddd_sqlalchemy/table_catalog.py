"""All of the library's tables: defines them by name, and recognizes them in a database."""

import functools
from collections.abc import Callable, Iterable

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.durable.tables import (
    burst_table,
    durable_tables,
    first_durable_tables,
    rate_limit_table,
    read_model_table,
)
from pragmatic_ddd_sqlalchemy.tables import (
    event_places_table,
    id_segment_table,
    inbox_table,
    outbox_archive_table,
    outbox_table,
    watermark_table,
)

_OPTIONAL: dict[str, Callable[[sa.MetaData], sa.Table]] = {
    "durable_rate_limit": rate_limit_table,
    "durable_burst": burst_table,
    "durable_read_model": read_model_table,
    "outbox_archive": outbox_archive_table,
    "event_places": event_places_table,
    "id_segment": id_segment_table,
    "inbox_message": inbox_table,
    "inbox_watermark": watermark_table,
}


def define_tables(metadata: sa.MetaData, *, optional: Iterable[str] = ()) -> None:
    """Add the library's tables to your metadata, as ``Application`` does, but without an engine.

    Call it next to your models if a factory creates the application, so that ``create_all`` and
    Alembic see the tables. Tables that are already defined stay as they are.

    Args:
        metadata: The metadata that you pass to ``Application.service``. The tables get its schema.
        optional: The names of further tables: ``durable_rate_limit``, ``durable_burst``,
            ``durable_read_model``, ``outbox_archive``, ``event_places``, ``id_segment``,
            ``inbox_message`` or ``inbox_watermark``.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: A name is unknown, or one of your tables has the name of a library table.
    """
    if isinstance(optional, str) or not isinstance(optional, Iterable):
        raise TypeError(f"optional must be a list of table names, got {optional!r}")
    names = list(optional)
    for name in names:
        if name not in _OPTIONAL:
            raise ValueError(
                f"unknown optional table {name!r}: expected one of {', '.join(_OPTIONAL)}"
            )
    outbox_table(metadata)
    durable_tables(metadata)
    for name in names:
        _OPTIONAL[name](metadata)


def all_tables(
    schema: str | None, target: sa.MetaData | None = None, *, is_first: bool = False
) -> dict[str, sa.Table]:
    """Return new definitions of all tables by name, with the naming convention of ``target``.

    With ``is_first``, a table that has changed has its first definition.
    """
    convention = None if target is None else target.naming_convention
    metadata = sa.MetaData(schema=schema, naming_convention=convention)
    if is_first:
        first_durable_tables(metadata)
    define_tables(metadata, optional=_OPTIONAL)
    return {table.name: table for table in metadata.tables.values()}


def definition_of(live: sa.Table) -> sa.Table | None:
    """Return the default definition of a reflected table, unless it is not a library table.

    The name alone proves nothing: users can rename our tables, and give their names to others.
    They can also add columns.
    """
    columns = set(live.columns.keys())
    key = set(live.primary_key.columns.keys())
    for table in _default_tables():
        has_same_key = key == set(table.primary_key.columns.keys())
        if columns.issuperset(table.columns.keys()) and (has_same_key or live.name == table.name):
            return table
    return None


@functools.cache
def _default_tables() -> tuple[sa.Table, ...]:
    return (*all_tables(None).values(), *first_durable_tables(sa.MetaData()))
