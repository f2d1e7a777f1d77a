"""The attribute through which an entity keeps a value object in one column for each field.

SQLAlchemy's ``composite`` does not nest, and would need a method on the user's class. The columns
are the only state here, so a rollback, a refresh or a merge needs no further care.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.hybrid import Comparator, hybrid_property
from sqlalchemy.sql import operators


@attrs.frozen
class ValueLayout:
    """Where the fields of a value object are stored.

    Attributes:
        path: Its name in errors, such as ``Order.address``.
        kind: Its class.
        is_optional: Whether it is ``None`` when all its columns are NULL.
        parts: For each field, the entity's column attribute, or the layout of a nested value.
        arguments: For each field, the constructor's keyword.
    """

    path: str
    kind: type
    is_optional: bool
    parts: Mapping[str, "str | ValueLayout"]
    arguments: Mapping[str, str]

    def attribute_names(self) -> Iterator[str]:
        """Yield the column attributes, including those of nested values."""
        for part in self.parts.values():
            yield from [part] if isinstance(part, str) else part.attribute_names()

    def read(self, entity: object) -> object:
        """Build the value from an entity's column attributes."""
        stored = (getattr(entity, name) for name in self.attribute_names())
        if self.is_optional and all(value is None for value in stored):
            return None
        arguments = {}
        for field, part in self.parts.items():
            value = getattr(entity, part) if isinstance(part, str) else part.read(entity)
            arguments[self.arguments[field]] = value
        return self.kind(**arguments)

    def flatten(self, value: object) -> dict[str, object]:
        """Return the value of each column attribute, or raise if it would not load unchanged."""
        if value is None and self.is_optional:
            return dict.fromkeys(self.attribute_names())
        if type(value) is not self.kind:
            raise TypeError(
                f"{self.path} stores only {self.kind.__name__}, got {type(value).__name__}"
            )
        stored: dict[str, object] = {}
        for field, part in self.parts.items():
            content = getattr(value, field)
            stored |= {part: content} if isinstance(part, str) else part.flatten(content)
        if self.is_optional and all(content is None for content in stored.values()):
            raise ValueError(
                f"{self.path} would be loaded as None, because all fields of this "
                f"{self.kind.__name__} are None: assign None, or make one field required"
            )
        return stored


def value_attribute(name: str, layout: ValueLayout) -> hybrid_property[Any]:
    """Return the descriptor for an entity's field."""

    def read(entity: object) -> object:
        return layout.read(entity)

    def write(entity: object, value: object) -> None:
        for attribute, content in layout.flatten(value).items():
            setattr(entity, attribute, content)

    def compare(cls: object) -> Comparator[Any]:
        return _ValueComparator(cls, layout)

    read.__name__ = name  # a hybrid takes its name from the getter
    return hybrid_property(read, write).comparator(compare)


def alias_attribute(name: str, mapped_name: str) -> hybrid_property[Any]:
    """Return a second name for a mapped attribute. A synonym fails on a class's default value."""

    def read(entity: object) -> object:
        return getattr(entity, mapped_name)

    def write(entity: object, value: object) -> None:
        setattr(entity, mapped_name, value)

    read.__name__ = name
    return hybrid_property(read, write)


class _ValueComparator(Comparator[Any]):
    """Lets a query compare a whole value."""

    def __init__(self, entity_class: object, layout: ValueLayout) -> None:
        self._layout = layout
        self._columns = {name: getattr(entity_class, name) for name in layout.attribute_names()}
        columns = list(self._columns.values())
        super().__init__(columns[0] if len(columns) == 1 else sa.tuple_(*columns))

    def operate(self, op: operators.OperatorType, *other: Any, **_: Any) -> sa.ColumnElement[Any]:  # noqa: ANN401  # SQLAlchemy's signature
        if op not in (operators.eq, operators.ne, operators.is_, operators.is_not):
            raise TypeError(
                f"a query can compare {self._layout.path} only with == or !=: for anything else, "
                "use the columns of its table"
            )
        stored = self._layout.flatten(other[0]).items()
        if op in (operators.eq, operators.is_):
            return sa.and_(*(self._columns[name] == value for name, value in stored))
        return sa.or_(*(self._columns[name].is_distinct_from(value) for name, value in stored))
