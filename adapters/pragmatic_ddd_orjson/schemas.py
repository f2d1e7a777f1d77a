"""The building blocks with which hooks describe their JSON, as draft-07 JSON Schema."""

import copy
import itertools
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

Schema = dict[str, Any]
Describe = Callable[["Definitions"], Schema]

REFERENCE_PREFIX = "#/definitions/"
# The property that names the member of a union.
TAG = "_type"
# The keys of a TypedDict that a writer may leave out. Any other property is always written.
OMITTABLE = "x-omittable"
# The positions of the bits that a flag accepts.
BITS = "x-bits"
# The number of each member of an enum. With ``enum.auto()``, it depends on their order.
MEMBERS = "x-members"


class Definitions:
    """Collects the recursive types of one schema. Other types are described in place."""

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}
        self._names: dict[object, str] = {}
        self._enclosing: list[object] = []

    def named(self, annotation: object, title: str, describe: Describe) -> Schema:
        """Return the schema of a class or a type alias, or a reference if it contains itself."""
        if annotation not in self._names and annotation in self._enclosing:
            stem = re.sub(r"\W+", "_", title, flags=re.ASCII)
            names = itertools.chain([stem], (f"{stem}{n}" for n in itertools.count(2)))
            self._names[annotation] = next(n for n in names if n not in self._names.values())
        elif annotation not in self._names:
            self._enclosing.append(annotation)
            schema = {"title": title, **describe(self)}
            self._enclosing.pop()
            if annotation not in self._names:
                return schema
            self.schemas[self._names[annotation]] = schema
        return {"$ref": REFERENCE_PREFIX + self._names[annotation]}


def document(describe: Describe) -> Schema:
    """Return a self-contained schema."""
    definitions = Definitions()
    schema = describe(definitions)
    if "$ref" in schema:  # draft-07 ignores the siblings of a reference
        schema = copy.deepcopy(definitions.schemas[schema["$ref"].removeprefix(REFERENCE_PREFIX)])
    return schema | ({"definitions": definitions.schemas} if definitions.schemas else {})


def fixed(**keywords: object) -> Describe:
    """Describe a type that contains no other type."""
    return lambda _: copy.deepcopy(keywords)


def object_schema(properties: Mapping[str, Schema], required: Iterable[str]) -> Schema:
    """Return the schema of an object whose reader ignores unknown members."""
    return {"type": "object", "properties": dict(properties), "required": list(required)}


def any_of(schemas: Iterable[Schema]) -> Schema:
    """Return the schema of a union, with nested unions flattened."""
    return {"anyOf": [variant for schema in schemas for variant in schema.get("anyOf", [schema])]}


def merged(first: Schema, second: Schema) -> Schema:
    """Return the schema of an object that has the members of both."""
    if "$ref" in second:
        return {"allOf": [first, second]}
    properties = first["properties"] | second["properties"]
    return second | object_schema(properties, first["required"] + second["required"])
