"""The defaults and constraints of an event's fields, which affect decoding but not its schema.

Another default breaks the stored events that lack the field. A tighter constraint breaks stored
events too, unless a new version converts the lock's examples. A looser one breaks consumers.

A default factory is called only if it is a built-in type, so a change in any other goes unnoticed.
The user's own validators are checked only through examples and the samples of older versions.
"""

import contextlib
import dataclasses
import json
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import attrs

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.ports.serialization import ValueCodec
from pragmatic_ddd_orjson.classes import fields_of, has_fields
from pragmatic_ddd_orjson.contracts.compatibility import tag_of
from pragmatic_ddd_orjson.contracts.constraints import (
    Constraints,
    attrs_constraints,
    pydantic_constraints,
    unmet,
)
from pragmatic_ddd_orjson.contracts.lock_file import Rules
from pragmatic_ddd_orjson.contracts.losses import absent_fields
from pragmatic_ddd_orjson.converter import ValueCodecs
from pragmatic_ddd_orjson.hooks import Annotation, origin_of
from pragmatic_ddd_orjson.members import members_of
from pragmatic_ddd_orjson.schemas import Definitions, Describe, Schema

_COMPUTED = "<computed>"
# Any other factory may have side effects, or return another value tomorrow.
_CONSTANT_FACTORIES = (list, tuple, set, frozenset, dict, str, int, float, bool)
_DECLARATION = "x-declaration"
_PATH = "x-path"


class _Declaration(NamedTuple):
    codec: ValueCodec[Any]
    default: object
    constraints: Constraints

    def default_as_json(self) -> object:
        try:
            return self.codec.to_json(self.default)
        except ValueError:  # from a factory, or the input of a converter
            return self.default if isinstance(self.default, str | int | None) else _COMPUTED

    def has_default(self, locked: object) -> bool:
        # The same value has other JSON once its class has gained a field.
        with contextlib.suppress(ValueError):
            if self.codec.from_json(locked) == self.default:
                return True
        return locked == self.default_as_json()


class FieldRules:
    """The rules of one event class, at any depth.

    Attributes:
        constraints: The constraints of each field that has any, by path.
    """

    def __init__(self, event_class: type[DomainEvent], codecs: ValueCodecs) -> None:
        definitions = _DeclaringDefinitions(codecs)
        root = codecs.hooks(event_class).describe(definitions)
        self._schema = root | {"definitions": definitions.schemas}
        self._fields: dict[str, _Declaration] = {}
        for path, field in _fields_by_path(self._schema):
            if _DECLARATION in field:
                field[_PATH] = path
                self._fields[path] = field[_DECLARATION]
        self.constraints = {
            path: dict(sorted(field.constraints.items()))
            for path, field in sorted(self._fields.items())
            if field.constraints
        }

    def to_lock(self, payloads: list[Any]) -> Rules:
        """Return the constraints, and the defaults that these upcast payloads depend on."""
        paths = self._defaulted(payloads)
        defaults = {path: self._fields[path].default_as_json() for path in paths}
        return Rules(self.constraints, defaults)

    def changed_defaults(self, locked: Rules, payloads: list[Any]) -> Iterator[str]:
        """Describe each default that gives one of these upcast payloads another value."""
        for path in self._defaulted(payloads):
            field = self._fields[path]
            if path in locked.defaults and not field.has_default(locked.defaults[path]):
                before = json.dumps(locked.defaults[path])
                after = json.dumps(field.default_as_json())
                yield f"field {path}: events without it were read as {before}, and now as {after}"

    def tightened(self, locked: Rules, schema: Schema) -> Iterator[str]:
        """Describe the constraints of this class that the locked code's events may violate."""
        return self._unmet(locked.constraints, self.constraints, schema)

    def loosened(self, locked: Rules, schema: Schema) -> Iterator[str]:
        """Describe the constraints of the locked code that this class's events may violate."""
        return self._unmet(self.constraints, locked.constraints, schema)

    def _unmet(
        self, writer: dict[str, Constraints], reader: dict[str, Constraints], schema: Schema
    ) -> Iterator[str]:
        shared = dict(_fields_by_path(schema)).keys() & dict(_fields_by_path(self._schema))
        for path in sorted(shared & reader.keys()):
            for problem in unmet(writer.get(path, {}), reader[path]):
                yield f"field {path}: {problem}"

    def _defaulted(self, payloads: list[Any]) -> list[str]:
        absent = absent_fields(payloads, self._schema)
        return sorted({field[_PATH] for field in absent if _PATH in field})


class _DeclaringDefinitions(Definitions):
    """Attaches the declaration of each field to its schema."""

    def __init__(self, codecs: ValueCodecs) -> None:
        super().__init__()
        self._codecs = codecs

    def named(self, annotation: object, title: str, describe: Describe) -> Schema:
        def with_declarations(definitions: Definitions) -> Schema:
            schema = describe(definitions)
            for name, hint in _types_of_fields(annotation) if "properties" in schema else ():
                default, constraints = _declared(origin_of(annotation), name)
                declaration = _Declaration(self._codecs.codec(hint), default, constraints)
                schema["properties"][name][_DECLARATION] = declaration
            return schema

        return super().named(annotation, title, with_declarations)


def _types_of_fields(annotation: Annotation) -> Iterable[tuple[str, Annotation]]:
    owner = origin_of(annotation)
    if is_pydantic_model(owner):
        return [(member.name, member.type) for member in members_of(owner)]
    fields = fields_of(annotation) if has_fields(owner) else []
    return [(field.name, field.type) for field in fields]


def _declared(owner: Annotation, name: str) -> tuple[object, Constraints]:
    """Return a field's default and constraints. A missing or computed default is a sentinel."""
    field: Any
    factory: Any
    if attrs.has(owner):
        field = attrs.fields_dict(owner)[name]
        factory = getattr(field.default, "factory", None)
        constraints = attrs_constraints(field.validator)
    elif is_pydantic_model(owner) or name in getattr(owner, "__pydantic_fields__", ()):
        field = (getattr(owner, "model_fields", None) or owner.__pydantic_fields__)[name]
        factory = field.default_factory
        constraints = pydantic_constraints(owner, field)
    else:
        field = next(field for field in dataclasses.fields(owner) if field.name == name)
        factory = field.default_factory
        constraints = {}
    default = factory() if factory in _CONSTANT_FACTORIES else field.default
    return default, constraints


def _fields_by_path(schema: Schema, path: str = "") -> Iterator[tuple[str, Schema]]:
    """Yield each field's schema. The paths in a recursive type start with that type's name."""
    parent = f"{path}({tag})" if (tag := tag_of(schema)) else path
    for name, field in schema.get("properties", {}).items():
        field_path = f"{parent}.{name}".removeprefix(".")
        yield field_path, field
        yield from _fields_by_path(field, field_path)
    for member in schema.get("anyOf", ()):
        yield from _fields_by_path(member, path)
    items: Any = schema.get("items", schema.get("additionalProperties", []))
    for index, item in enumerate(items) if isinstance(items, list) else [("", items)]:
        yield from _fields_by_path(item, f"{path}[{index}]")
    for name, definition in schema.get("definitions", {}).items():
        yield from _fields_by_path(definition, name)
