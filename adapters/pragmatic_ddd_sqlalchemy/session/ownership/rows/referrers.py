"""Finds the objects that other rows refer to, with one query for each foreign key."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, class_mapper

from pragmatic_ddd_sqlalchemy.session.ownership.rows.catalog import (
    Catalog,
    Effect,
    References,
    declared_references,
)
from pragmatic_ddd_sqlalchemy.session.ownership.rows.tables import (
    Key,
    by_mapper,
    connection_for,
    in_batches,
    key_columns,
    tables_of,
)
from pragmatic_ddd_sqlalchemy.session.state.aliases import State
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    child_classes,
    owning_roots,
    root_mappers,
    with_cascade,
)
from pragmatic_ddd_sqlalchemy.session.structure.loading import UNCACHED

_KeysTo = Callable[[sa.Table, Mapper[Any]], list[sa.ForeignKeyConstraint]]


@attrs.frozen(eq=False)
class Referrers:
    """Each search ignores the rows that would be deleted along with the given objects."""

    session: Session
    catalog: Catalog

    def required_by_database(self, states: Iterable[State]) -> set[State]:
        """Return the objects whose deletion the database would reject."""
        return self._find({state: with_cascade(state) for state in states}, self._enforced_keys)

    def required_by_models(self, states: Iterable[State]) -> set[State]:
        """Return the objects that a row refers to through a key without ``ondelete``."""
        return self._find({state: with_cascade(state) for state in states}, _declared_keys)

    def used_by_aggregates(self, roots: Iterable[State]) -> set[State]:
        """Return the roots that another aggregate refers to."""
        # Without their cascade: a list of aggregates that is loaded now may be stale at the commit.
        return self._find({root: [root] for root in roots}, _keys_of_aggregates)

    def deletable_without_loss(self, states: Iterable[State]) -> set[State]:
        """Return the objects whose deletion loses no undeclared column and no referring row."""
        deletions = {state: with_cascade(state) for state in states}
        mappers = {part.mapper for parts in deletions.values() for part in parts}
        if not all(map(self._is_fully_visible, mappers)):
            return set()
        return deletions.keys() - self._find(deletions, self._affected_keys)

    def _is_fully_visible(self, mapper: Mapper[Any]) -> bool:
        connection = connection_for(self.session, mapper)
        for table in tables_of(mapper):
            keys = self._affected_keys(table, mapper)
            is_searchable = all(self.catalog.can_search(connection, key) for key in keys)
            if not is_searchable or any(self.catalog.gaps(connection, table, mapper)):
                return False
        return True

    def _affected_keys(self, table: sa.Table, mapper: Mapper[Any]) -> list[sa.ForeignKeyConstraint]:
        connection = connection_for(self.session, mapper)
        affected = []
        for key, expected in self.catalog.references(connection, table, mapper).items():
            # The session deletes the many-to-many links that it has loaded even if the row is
            # reused. Only a cascade in the database can delete others.
            if expected is Effect.DELETES:
                is_affected = self.catalog.cascades(connection, key)
            else:
                is_affected = expected is not Effect.NOTHING
            if is_affected:
                affected.append(key)
        return affected

    def _enforced_keys(self, table: sa.Table, mapper: Mapper[Any]) -> list[sa.ForeignKeyConstraint]:
        connection = connection_for(self.session, mapper)
        return _restricting(self.catalog.references(connection, table, mapper))

    def _find(self, deletions: Mapping[State, Sequence[State]], keys_to: _KeysTo) -> set[State]:
        found: set[State] = set()
        while True:  # the rows of what was found remain, and may refer to the others
            heads = {
                part: head
                for head, parts in deletions.items()
                for part in parts
                if part.persistent and head not in found
            }
            referred = {heads[part] for part in self._referred_parts(heads, keys_to)}
            if not referred:
                return found
            found |= referred

    def _referred_parts(self, parts: Collection[State], keys_to: _KeysTo) -> Iterator[State]:
        groups = by_mapper(parts)
        own_rows: dict[sa.Table, set[object]] = defaultdict(set)
        for mapper, states in groups.items():
            for table in tables_of(mapper):
                own_rows[table].update(state.identity for state in states)
        for mapper, states in groups.items():
            connection = connection_for(self.session, mapper)
            for table in tables_of(mapper):
                for key in keys_to(table, mapper):
                    if self.catalog.can_search(connection, key):
                        yield from _referred(connection, states, key, own_rows[key.table])


def _restricting(references: References) -> list[sa.ForeignKeyConstraint]:
    return [key for key, effect in references.items() if effect is Effect.FAILS]


def _declared_keys(table: sa.Table, mapper: Mapper[Any]) -> list[sa.ForeignKeyConstraint]:
    return _restricting(declared_references(table, mapper))


def _keys_of_aggregates(table: sa.Table, root: Mapper[Any]) -> list[sa.ForeignKeyConstraint]:
    """Return the keys of roots, and those of the children of other classes."""
    tables = set()
    for other in root_mappers():
        if getattr(other.local_table, "metadata", None) is table.metadata:
            tables.add(other.local_table)
            for cls in child_classes(other):
                child: Mapper[Any] = class_mapper(cls)
                owners = owning_roots(child)
                if owners and root.base_mapper not in owners:
                    tables.add(child.local_table)
    return [key for key in declared_references(table, root) if key.table in tables]


def _referred(
    connection: sa.Connection,
    states: Sequence[State],
    constraint: sa.ForeignKeyConstraint,
    ignored: Collection[object],
) -> Iterator[State]:
    """Yield the objects that a row refers to, unless its primary key is among ``ignored``."""
    columns = key_columns(constraint.referred_table, states[0].mapper)
    referrers = constraint.table.alias()
    refers = [referrers.c[key.parent.key] == key.column for key in constraint.elements]
    if ignored:
        # One row beyond the ignored ones is a result, after which the caller searches again.
        query = sa.select(*columns, *referrers.primary_key).where(*refers)
        query = query.limit(len(ignored) + len(states))
    else:
        query = sa.select(*columns).where(sa.exists().where(*refers))
    by_key = {cast("Key", state.identity): state for state in states}
    for matches in in_batches(columns, list(by_key)):
        for row in connection.execute(query.where(matches), execution_options=UNCACHED).all():
            key = row[: len(columns)]
            if row[len(columns) :] not in ignored:
                # The database may have converted the key, such as "1" to 1.
                yield from [by_key[key]] if key in by_key else states
