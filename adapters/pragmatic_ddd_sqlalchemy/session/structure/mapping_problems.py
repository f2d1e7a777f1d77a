"""Finds the mappings with which an aggregate's events could be lost or reordered."""

from collections.abc import Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper

from pragmatic_ddd._orm import UNIQUE, is_unique
from pragmatic_ddd_sqlalchemy.session.structure.children import registry_mappers


def mapping_problems(mapper: Mapper[Any]) -> Iterator[str]:
    """Yield each problem of an aggregate's mapping, with its remedy."""
    name = mapper.class_.__qualname__
    if mapper.version_id_col is None:
        yield (
            f"{name} is mapped without version_id_col: lost updates go unnoticed, and its events "
            "keep their commit order only if each transaction updates, deletes or locks its row"
        )
    if _has_ambiguous_id(mapper):
        yield (
            f"{name}.id is neither part of the primary key nor unique: rows with the same id "
            "count as one aggregate, and a watermark inbox drops their events. Make the column "
            f"unique, or declare that it is with info={{{UNIQUE!r}: True}}"
        )
    for other in registry_mappers(mapper):
        yield from _name_problems(mapper, other)


def _has_ambiguous_id(mapper: Mapper[Any]) -> bool:
    if "id" not in mapper.column_attrs:
        return False
    columns = [
        column for column in mapper.column_attrs["id"].columns if isinstance(column, sa.Column)
    ]
    if not columns or not set(mapper.primary_key).isdisjoint(columns):
        return False
    return not any(is_unique(column) or _has_unique_key(column) for column in columns)


def _has_unique_key(column: sa.Column[Any]) -> bool:
    keys: list[sa.UniqueConstraint | sa.Index] = [
        *(
            constraint
            for constraint in column.table.constraints
            if isinstance(constraint, sa.UniqueConstraint)
        ),
        *(index for index in column.table.indexes if index.unique),
    ]
    return any(key.columns.keys() == [column.key] for key in keys)


def _name_problems(mapper: Mapper[Any], other: Mapper[Any]) -> Iterator[str]:
    name, other_name = mapper.class_.aggregate_name, getattr(other.class_, "aggregate_name", "")
    if not other_name or not isinstance(other.local_table, sa.Table):
        return
    both = f"{mapper.class_.__qualname__} and {other.class_.__qualname__}"
    share_rows = not set(mapper.primary_key).isdisjoint(other.primary_key)
    if name == other_name and not share_rows:
        yield (
            f"{both} have separate tables but the same aggregate name {name!r}: rows with the "
            "same id count as one aggregate, and a watermark inbox drops their events. Give each "
            "class its own name=, unless ids are unique across the tables"
        )
    if name != other_name and share_rows and mapper.polymorphic_on is None:
        yield (
            f"{both} can load the same row under the aggregate names {name!r} and "
            f"{other_name!r}, whose events may overtake each other. Give both classes the same "
            "name=, or map a discriminator with polymorphic_on"
        )
