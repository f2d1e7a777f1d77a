"""Plans the mapping of a whole aggregate, and applies it only if every field can be stored."""

import typing
from collections.abc import Mapping
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.arguments import check_type, safe_repr
from pragmatic_ddd.domain import AggregateRoot, Entity
from pragmatic_ddd.domain.transient import is_unmapped
from pragmatic_ddd_sqlalchemy.mapping.child_lists import (
    POSITION_ATTRIBUTE,
    ChildList,
    KeyOrderedChildList,
    NumberedChildList,
)
from pragmatic_ddd_sqlalchemy.mapping.columns import ColumnAssignment
from pragmatic_ddd_sqlalchemy.mapping.defaults import Defaults
from pragmatic_ddd_sqlalchemy.mapping.fields import FieldType, field_type
from pragmatic_ddd_sqlalchemy.mapping.loaded_types import watch_rounding, watch_time_zones
from pragmatic_ddd_sqlalchemy.mapping.value_objects import value_attribute
from pragmatic_ddd_sqlalchemy.session.unmapped_fields import unmapped_attributes

_POSITION = "position"


def map_aggregate(
    root: type[AggregateRoot],
    table: sa.Table,
    *,
    children: Mapping[type[Any], sa.Table] | None = None,
) -> None:
    """Map an aggregate whose classes do not import SQLAlchemy to your tables.

    Call it once, before you create an instance. It changes no table.

    A field ``status`` or ``_status`` uses the column ``status``. A frozen value object uses that
    column, or one for each of its fields, such as ``address_city``. A ``list`` of entities is
    loaded, saved and deleted with its parent, and keeps its order in their column ``position``.

    Args:
        root: The class of the aggregate root.
        table: Its table, with an integer column ``version``.
        children: The table of each class of child entities, at any depth.

    Raises:
        TypeError: A field would not be stored, or would be loaded with another type, or a table
            lacks a key. Nothing was mapped.
    """
    if children is None:
        children = {}
    check_type("children", children, Mapping)
    _check_mappable(root, table, AggregateRoot)
    for child, child_table in children.items():
        _check_mappable(child, child_table, Entity)
    if "version" not in table.c or not _is_integer(table.c.version):
        raise TypeError(
            f"{root.__name__} needs a version to detect concurrent changes: give {table.name} "
            'the column sa.Column("version", sa.Integer, nullable=False)'
        )
    if len({table, *children.values()}) <= len(children):
        raise TypeError("each class needs its own table, but one table was passed twice")
    plan = _Plan({**children, root: table})
    plan.add_entity(root)
    if unused := [child.__name__ for child in children if child not in plan.lists]:
        raise TypeError(
            f"children has {unused[0]}, but no field of {root.__name__} or its children is "
            f"annotated as list[{unused[0]}]"
        )
    plan.apply(orm.registry(metadata=table.metadata))


@attrs.frozen
class _ListField:
    """The field in which a parent holds one class of children."""

    parent: type
    name: str
    list_class: type[ChildList]

    def relationship(self, child: type, table: sa.Table) -> orm.RelationshipProperty[Any]:
        first = table.c.id if self.list_class is KeyOrderedChildList else table.c[_POSITION]
        return orm.relationship(
            child,
            cascade="all, delete-orphan",
            lazy="selectin",
            order_by=list(dict.fromkeys([first, *table.primary_key])),
            collection_class=self.list_class,
        )

    def on_assignment(self, _parent: object, children: list[Any], _initiator: object) -> None:
        self.list_class.store_order(children)


@attrs.frozen
class _Plan:
    """For each class: its table, its columns, and the field that holds it."""

    tables: Mapping[type, sa.Table]
    columns: dict[type, ColumnAssignment] = attrs.field(factory=dict)
    lists: dict[type, _ListField] = attrs.field(factory=dict)

    def add_entity(self, cls: type) -> None:
        table = self.tables[cls]
        columns = ColumnAssignment(cls, table)
        self.columns[cls] = columns
        for name in _stored_fields(cls):
            annotation = field_type(cls, name, self.tables)
            if any(issubclass(named, Entity) for named in annotation.classes()):
                self._add_list(cls, name, annotation)
            else:
                columns.add_field(name, annotation)
        if cls in self.lists and self.lists[cls].list_class is NumberedChildList:
            columns.attributes[POSITION_ATTRIBUTE] = table.c[_POSITION]
        columns.add_other_columns()

    def apply(self, registry: orm.registry) -> None:
        for cls, columns in reversed(self.columns.items()):  # children first
            properties: dict[str, object] = dict(columns.attributes)
            for child, field in self.lists.items():
                if field.parent is cls:
                    properties[field.name] = field.relationship(child, self.tables[child])
            defaults = Defaults.of(cls, [*properties, *columns.values])
            for name, layout in columns.values.items():
                setattr(cls, name, value_attribute(name, layout))
            registry.map_imperatively(
                cls,
                columns.table,
                properties=properties,
                version_id_col=None if cls in self.lists else columns.table.c.version,
                eager_defaults=True,  # an async session could not load them later
            )
            defaults.listen(cls)
            watch_time_zones(cls, columns.attributes)
            watch_rounding(cls, columns.attributes)
        for field in self.lists.values():
            sa.event.listen(getattr(field.parent, field.name), "bulk_replace", field.on_assignment)

    def _add_list(self, parent: type, name: str, annotation: FieldType) -> None:
        path = f"{parent.__name__}.{name}"
        child = next(named for named in annotation.classes() if issubclass(named, Entity))
        if issubclass(child, AggregateRoot):
            raise TypeError(f"{path} holds the aggregate root {child.__name__}: store only its id")
        is_list = typing.get_origin(annotation.kind) is list and not annotation.is_optional
        if not is_list or typing.get_args(annotation.kind) != (child,):
            raise TypeError(
                f"{path} must be annotated as list[{child.__name__}]: for a single child, a set or "
                "a dictionary, use SQLAlchemy's map_imperatively"
            )
        if child not in self.tables:
            raise TypeError(
                f"{path} would not be stored: pass children={{{child.__name__}: table}}"
            )
        if other := self.lists.get(child):
            raise TypeError(
                f"{other.parent.__name__}.{other.name} and {path} both hold {child.__name__}, so "
                "their rows would mix: give each list its own class and table"
            )
        _check_foreign_key(path, self.tables[parent], self.tables[child])
        self.lists[child] = _ListField(parent, name, _list_class(path, child, self.tables[child]))
        self.add_entity(child)


def _stored_fields(cls: type) -> list[str]:
    """Return the attributes that need a column, of a class that is not mapped yet."""
    fields = [name for name in attrs.fields_dict(cls) if is_unmapped(cls, name)]
    return [*fields, *sorted(unmapped_attributes(cls).difference(fields))]


def _check_mappable(cls: object, table: sa.Table, base: type) -> None:
    if base is Entity and isinstance(cls, type) and not issubclass(cls, Entity):
        raise TypeError(
            f"children expects subclasses of Entity, got {cls.__name__}: make it one, or "
            f"store a tuple[{cls.__name__}, ...] in a column of ValueObjectType"
        )
    if not (isinstance(cls, type) and issubclass(cls, base)):
        raise TypeError(f"expected a subclass of {base.__name__}, got {safe_repr(cls)}")
    check_type(f"the table of {cls.__name__}", table, sa.Table)
    if mapped := [owner.__name__ for owner in cls.__mro__ if "__mapper__" in vars(owner)]:
        raise TypeError(
            f"{mapped[0]} is already mapped: map each class once, and for inheritance use "
            "SQLAlchemy's map_imperatively"
        )
    if not table.primary_key.columns:
        raise TypeError(f"{table.name} needs a primary key: pass primary_key=True for its id")


def _check_foreign_key(path: str, parent: sa.Table, child: sa.Table) -> None:
    def count(source: sa.Table, target: sa.Table) -> int:
        return len({key.constraint for key in source.foreign_keys if key.references(target)})

    if count(child, parent) != 1 or count(parent, child):
        raise TypeError(
            f"{path} needs exactly one foreign key from {child.name} to {parent.name} and none "
            f"back, got {count(child, parent)} and {count(parent, child)}"
        )


def _list_class(path: str, child: type, table: sa.Table) -> type[ChildList]:
    position = table.c.get(_POSITION)
    if position is not None and _is_integer(position):
        if _POSITION in (name.lstrip("_") for name in _stored_fields(child)):
            return ChildList
        if not position.primary_key:
            return NumberedChildList
    elif "id" not in table.c or _is_integer(table.c.id):
        return KeyOrderedChildList  # a missing id is reported with the child's fields
    raise TypeError(
        f"{path} would be loaded in another order: give {table.name} the column "
        'sa.Column("position", sa.Integer, nullable=False), outside its primary key'
    )


def _is_integer(column: sa.Column[Any]) -> bool:
    return isinstance(getattr(column.type, "impl_instance", column.type), sa.Integer)
