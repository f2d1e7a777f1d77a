"""The fields that hold child entities, and the errors for the shapes that are not supported."""

import typing
from collections.abc import Collection, Mapping
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.domain import AggregateRoot, Entity
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.mapping.child_lists import (
    ChildList,
    KeyOrderedChildList,
    NumberedChildList,
)
from pragmatic_ddd_sqlalchemy.mapping.fields import FieldType

POSITION_COLUMN = "position"

_ALTERNATIVE = "or use SQLAlchemy's map_imperatively"


@attrs.frozen
class ChildField:
    """The field in which a parent holds one class of children.

    Attributes:
        list_class: The class of its list, or ``None`` for a single child.
    """

    parent: type
    name: str
    list_class: type[ChildList] | None

    def __str__(self) -> str:
        return f"{self.parent.__name__}.{self.name}"

    def relationship(self, child: type, table: sa.Table) -> orm.RelationshipProperty[Any]:
        """Return the relationship, which loads, saves and deletes the children with the parent."""
        options: dict[str, Any] = {"uselist": False}
        if self.list_class is not None:
            first = table.c["id" if self.list_class is KeyOrderedChildList else POSITION_COLUMN]
            order = list(dict.fromkeys([first, *table.primary_key]))
            options = {"collection_class": self.list_class, "order_by": order}
        return orm.relationship(child, cascade="all, delete-orphan", lazy="selectin", **options)

    def listen(self) -> None:
        """Store the order of a list that is assigned to the mapped field, or check it."""
        list_class = self.list_class
        if list_class is KeyOrderedChildList:
            # At the flush, because a list can be out of order between two steps of a change.
            add_listener(self.parent, "before_insert", self._check_order)
            add_listener(self.parent, "before_update", self._check_order)
        elif list_class is not None:
            add_listener(
                getattr(self.parent, self.name),
                "bulk_replace",
                lambda _parent, children, _initiator: list_class.store_order(children),
            )

    def _check_order(self, _mapper: object, _connection: object, parent: object) -> None:
        KeyOrderedChildList.check_order(str(self), vars(parent).get(self.name, ()))


def child_class_of(
    parent: type, name: str, annotation: FieldType, root: type, fields: Mapping[type, ChildField]
) -> type:
    """Return the class of the children in a field, or raise ``TypeError`` for a limit."""
    path = f"{parent.__name__}.{name}"
    child, *others = [named for named in annotation.classes() if issubclass(named, Entity)]
    is_single = annotation.kind is child
    ancestors = []
    ancestor = parent
    while ancestor is not root:
        ancestor = fields[ancestor].parent
        ancestors.append(ancestor)
    if is_single and child in ancestors:
        raise TypeError(
            f"{path} refers to its parent {child.__name__}, but a child cannot have a reference to "
            f"its parent: remove the field, {_ALTERNATIVE}"
        )
    if issubclass(child, AggregateRoot):
        raise TypeError(f"{path} holds the aggregate root {child.__name__}: store only its id")
    if child is parent or child in ancestors:
        raise TypeError(
            f"{path} makes a tree of {child.__name__}, but a child cannot contain its own class: "
            f"keep one flat list, in which each child has the id of its parent, {_ALTERNATIVE}"
        )
    if others:
        raise TypeError(
            f"{path} holds {child.__name__} and {others[0].__name__}, but a field can hold only "
            f"one class of children: give each class its own field, {_ALTERNATIVE}"
        )
    is_list = annotation.outer_class is list and typing.get_args(annotation.kind) == (child,)
    if not is_single and (not is_list or annotation.is_optional):
        shape = "a list that can be None" if is_list else annotation
        raise TypeError(
            f"{path} must be annotated as list[{child.__name__}], {child.__name__} or "
            f"{child.__name__} | None, but is {shape}: for a set, a dictionary or another "
            "collection of children, use SQLAlchemy's map_imperatively"
        )
    if other := fields.get(child):
        raise TypeError(
            f"{other} and {path} both hold {child.__name__}, so their rows would mix: give each "
            "field its own class and table"
        )
    return child


def check_foreign_key(path: str, parent: sa.Table, child: sa.Table) -> None:
    """Raise ``TypeError`` unless only the child's table refers to the other, with one key."""

    def count(source: sa.Table, target: sa.Table) -> int:
        return len({key.constraint for key in source.foreign_keys if key.references(target)})

    if count(child, parent) != 1 or count(parent, child):
        raise TypeError(
            f"{path} needs exactly one foreign key from {child.name} to {parent.name} and none "
            f"back, got {count(child, parent)} and {count(parent, child)}"
        )


def list_class_for(
    path: str, child_attributes: Collection[str], table: sa.Table
) -> type[ChildList]:
    """Return the class of list that keeps its order in this table, or raise ``TypeError``."""
    position = table.c.get(POSITION_COLUMN)
    if position is not None and is_integer(position):
        if POSITION_COLUMN in (name.lstrip("_") for name in child_attributes):
            return ChildList
        if not position.primary_key:
            return NumberedChildList
    elif "id" not in table.c or is_integer(table.c.id):
        return KeyOrderedChildList  # a missing id is reported with the child's fields
    raise TypeError(
        f"{path} would be loaded in another order: give {table.name} the column "
        'sa.Column("position", sa.Integer, nullable=False), outside its primary key'
    )


def is_integer(column: sa.Column[Any]) -> bool:
    """Return whether a column stores integers, also through a custom type."""
    return isinstance(getattr(column.type, "impl_instance", column.type), sa.Integer)
