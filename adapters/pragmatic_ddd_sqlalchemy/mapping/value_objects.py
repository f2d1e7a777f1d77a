"""The attribute through which an entity keeps a value object in one column for each field.

SQLAlchemy's ``composite`` does not nest, and would need a method on the user's class. The columns
are the only state here, so a rollback, a refresh or a merge needs no further care.
"""

import copy
from collections.abc import Iterator, Mapping
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.hybrid import Comparator, hybrid_property
from sqlalchemy.sql import operators

from pragmatic_ddd.domain.constructor_check import Fields, check_constructor, has_custom_constructor
from pragmatic_ddd.domain.constructors import copy_of_default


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
    parts: Mapping[str, str | ValueLayout]
    arguments: Mapping[str, str]
    _needs_check: bool = attrs.field(
        init=False,
        default=attrs.Factory(lambda self: has_custom_constructor(self.kind), takes_self=True),
    )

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

    def check_constructors(self, value: object) -> None:
        """Raise ``ValueError`` if ``read`` would change or reject a value, at any depth."""
        if value is None:
            return
        for field, part in self.parts.items():
            if not isinstance(part, str):
                part.check_constructors(getattr(value, field))
        if self._needs_check:
            fields = {field: getattr(value, field) for field in self.parts}
            if problem := check_constructor(self.kind, fields, self._changes):
                place = f"{self.path}.{problem.field}".removesuffix(".")
                raise ValueError(f"{place}: {problem.reason}") from problem.cause

    def _changes(self, fields: Fields) -> Fields:
        # Copied, because a constructor may change a list in place.
        arguments = {self.arguments[field]: copy_of_default(fields[field]) for field in fields}
        rebuilt = self.kind(**arguments)
        changes = {}
        for field, part in self.parts.items():
            kept = getattr(rebuilt, field)
            if _differs_when_stored(part, fields[field], kept):
                changes[field] = kept
        return changes


def _differs_when_stored(part: str | ValueLayout, given: object, kept: object) -> bool:
    if given is kept:
        return False
    if not isinstance(part, str):
        before = part.flatten(given)
        after = part.flatten(kept)
        return any(_differs_when_stored(name, before[name], after[name]) for name in before)
    try:
        # NaN, or an object that compares by identity, differs even from its own copy.
        return bool(given != kept and given == copy.copy(given))
    except TypeError, ValueError:  # an array in a custom column has no truth value
        return False


def value_attribute(name: str, layout: ValueLayout) -> hybrid_property[Any]:
    """Return the descriptor for an entity's field."""

    def read(entity: object) -> object:
        return layout.read(entity)

    def write(entity: object, value: object) -> None:
        stored = layout.flatten(value)
        layout.check_constructors(value)
        for attribute, content in stored.items():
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
