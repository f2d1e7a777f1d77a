"""Finds the mappings with which an aggregate would lose data or events.

The start of an application and ``doctor`` check the classes that they can see, without configuring
their mappers. A session checks each class again when it first holds an instance.
"""

import functools
from collections.abc import Collection, Iterator
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, class_mapper

from pragmatic_ddd._orm import UNIQUE, is_unique
from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.invariants import invariants_of
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    CHILD,
    declared_relationships,
    is_content,
    is_under_invariants,
    parent_links,
    registry_mappers,
)
from pragmatic_ddd_sqlalchemy.session.structure.composites import optional_composites
from pragmatic_ddd_sqlalchemy.session.structure.lossy_columns import rounded_columns
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import (
    find_unmapped,
    is_declared,
    is_declared_content,
    roots_in,
    with_children,
)


def aggregate_problems(roots: Collection[Mapper[Any]], dialect: sa.Dialect) -> list[Problem]:
    """Return the errors of some aggregates, and a warning for each field that may need a column."""
    certain = with_children(roots, only_certain=True)
    problems = []
    for field in find_unmapped(with_children(roots, only_certain=False)):
        is_error = is_declared(field) and class_mapper(field.owner, configure=False) in certain
        problems.append((Problem if is_error else warning)(field.problem, field.fix))
    for mapper in certain:
        problems += rounded_columns(mapper, dialect)
        problems += optional_composites(mapper)
        problems += _identity_problems(mapper)
    with_invariants = [root for root in roots if invariants_of(cast("type", root.class_))]
    for mapper in with_children(with_invariants, only_certain=True):
        problems += _unloaded_relationships(mapper)
    return list(dict.fromkeys(problems))  # a subclass repeats those of its base


@functools.lru_cache(maxsize=4000)
def check_mapping(cls: type) -> None:
    """Raise ``TypeError`` if a class is a root or a child whose mapping loses data anywhere."""
    mapper: Mapper[Any] = class_mapper(cls)
    if not issubclass(cls, AggregateRoot) and not parent_links(mapper):
        return
    fields = filter(is_declared, find_unmapped([mapper]))
    problems = [Problem(field.problem, field.fix) for field in fields]
    problems += optional_composites(mapper)
    problems += _identity_problems(mapper)
    if is_under_invariants(cls):
        problems += _unloaded_relationships(mapper)
    if problems:
        raise TypeError("; ".join(map(str, problems)))


@functools.lru_cache(maxsize=1000)
def check_found_by_id(mapper: Mapper[Any]) -> None:
    """Raise ``TypeError`` if a search by the primary key could find a row with another ``id``."""
    if _separate_id_columns(mapper):
        name = mapper.class_.__name__
        raise TypeError(
            f"{name}.id is not the primary key, so a search by id could return another {name}: "
            f"query the column, as in session.scalars(select({name}).filter_by(id=...)).one(), or "
            f"search by the primary key with session.get_one({name}, ...)"
        )


def _unloaded_relationships(mapper: Mapper[Any]) -> Iterator[Problem]:
    """Yield a problem for each relationship whose stored members an invariant would not see."""
    for relationship in declared_relationships(mapper):
        if relationship.lazy not in {"noload", None}:
            continue
        is_inside = (
            is_content(relationship) if mapper.configured else is_declared_content(relationship)
        )
        if is_inside:
            yield Problem(
                f'{relationship} has lazy="noload", so an invariant would miss its stored members',
                'map it with lazy="selectin"; if no invariant reads it, pass '
                f'info={{"{CHILD}": False}}',
            )


def _is_root(mapper: Mapper[Any]) -> bool:
    return issubclass(mapper.class_, AggregateRoot)


def _identity_problems(mapper: Mapper[Any]) -> Iterator[Problem]:
    """Yield a problem unless each row has its own pair of aggregate name and key, and only one."""
    if not _can_raise_events(mapper):
        return
    columns = _separate_id_columns(mapper)
    if columns and not any(is_unique(column) or _has_unique_key(column) for column in columns):
        yield Problem(
            f"{mapper.class_.__qualname__}.id is neither part of the primary key nor unique, so "
            "rows with the same id would count as one aggregate, and a watermark inbox would drop "
            "their events",
            f"make the column unique, or declare that it is with info={{{UNIQUE!r}: True}}",
        )
    # Not only its registry, because map_aggregate creates one for each aggregate.
    neighbors = roots_in(cast("sa.Table", mapper.local_table).metadata)
    for other in filter(_can_raise_events, dict.fromkeys([*neighbors, *registry_mappers(mapper)])):
        yield from _name_problems(mapper, other)


def _can_raise_events(mapper: Mapper[Any]) -> bool:
    has_name = _is_root(mapper) and bool(mapper.class_.aggregate_name)
    return has_name and isinstance(mapper.local_table, sa.Table)


def _separate_id_columns(mapper: Mapper[Any]) -> list[sa.Column[Any]]:
    """Return the columns of the attribute ``id``, unless one of them is in the primary key."""
    attributes = {attribute.key: attribute for attribute in mapper.iterate_properties}
    expressions = getattr(attributes.get("id"), "columns", ()) if "id" in mapper.columns else ()
    columns = [column for column in expressions if isinstance(column, sa.Column)]
    return columns if set(mapper.primary_key).isdisjoint(columns) else []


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


def _name_problems(mapper: Mapper[Any], other: Mapper[Any]) -> Iterator[Problem]:
    name = mapper.class_.aggregate_name
    has_same_name = name == other.class_.aggregate_name
    both = " and ".join(sorted([mapper.class_.__qualname__, other.class_.__qualname__]))
    share_rows = not set(mapper.primary_key).isdisjoint(other.primary_key)
    if has_same_name and not share_rows:
        yield Problem(
            f"{both} have separate tables but the same aggregate name {name!r}, so rows with the "
            "same id would count as one aggregate, and a watermark inbox would drop their events",
            "give each class its own name=, once the stored events have been handled",
        )
    if not has_same_name and share_rows and mapper.polymorphic_on is None:
        yield Problem(
            f"{both} can load the same row under different aggregate names, whose events could "
            "overtake each other",
            "give both classes the same name=, or map a discriminator with polymorphic_on",
        )
