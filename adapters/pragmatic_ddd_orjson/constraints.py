"""Rejects a constraint of pydantic on an event's own field, where nothing would enforce it.

A dataclass in a field is not checked, because a web framework may validate the same class.
"""

import typing
from collections.abc import Iterator

import attrs

from pragmatic_ddd_orjson.hooks import Annotation, ConversionError, is_type_alias, type_hints

# By name, because neither package is imported. Other metadata describes a field, or asks for what
# the serializer requires anyway, such as an exact type or a finite number.
_PACKAGES = ("annotated_types", "pydantic")
_CONSTRAINTS = frozenset(
    {"Ge", "Gt", "Interval", "Le", "Lt", "MultipleOf"}
    | {"Len", "MaxLen", "MinLen", "Predicate", "StringConstraints", "UuidVersion"}
    | {"AfterValidator", "BeforeValidator", "PlainValidator", "WrapValidator"}
    | {"EmailStr", "PastDate", "PastDatetime"}
)
# Field() and condecimal() keep these in an object of a private class.
_OPTIONS = ("pattern", "max_digits", "decimal_places")


def check_constraints(event_class: type) -> None:
    """Raise ``ConversionError`` if a field's annotation or default has a constraint."""
    hints = type_hints(event_class, include_extras=True)
    for field in attrs.fields(event_class):
        parts = [field.default, *_parts_of(hints.get(field.name, field.type))]
        if any(map(_is_constraint, parts)):
            raise ConversionError(
                "has a constraint that applies only inside a pydantic model: declare the plain "
                "type, such as int or str, and check the rule in the aggregate",
                f".{field.name}",
            )


def _parts_of(annotation: Annotation) -> Iterator[object]:
    """Yield an annotation, and its arguments and metadata at any depth."""
    found = [annotation]
    for current in found:
        yield current
        parts = list(typing.get_args(current))
        if is_type_alias(current):
            parts.append(current.__value__)
        elif isinstance(current, typing.NewType):
            parts.append(current.__supertype__)
        found.extend(part for part in parts if not any(part is seen for seen in found))


def _is_constraint(part: object) -> bool:
    kind = part if isinstance(part, type) else type(part)
    if kind.__module__.partition(".")[0] not in _PACKAGES:
        return False
    if kind.__name__ == "FieldInfo":
        return any(map(_is_constraint, getattr(part, "metadata", ())))
    has_option = any(getattr(part, option, None) is not None for option in _OPTIONS)
    return has_option or kind.__name__ in _CONSTRAINTS
