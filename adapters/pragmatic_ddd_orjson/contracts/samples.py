"""Sample payloads of a schema. An upcaster is code, so it can be checked only by running it."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from pragmatic_ddd_orjson.schemas import BITS, OMITTABLE, REFERENCE_PREFIX, TAG, Schema

_Known = Mapping[str, list[Any]]

# By format or type. The string is "1" because upcasters often parse numbers.
_SCALARS: dict[str, list[Any]] = {
    "boolean": [True, False],
    "byte": ["eHk="],
    "date": ["2020-01-02"],
    "date-time": ["2020-01-02T03:04:05+00:00"],
    "decimal": ["1.50"],
    "integer": [1],
    "iso-duration": ["PT90S"],
    "iso-time": ["03:04:05"],
    "null": [None],
    "number": [1.5],
    "string": ["1"],
    "uuid": ["00000000-0000-4000-8000-000000000001"],
}


def samples_of(schema: Schema) -> list[Any]:
    """Return payloads that include each enum member, union member and empty collection."""
    definitions = schema.get("definitions", {})
    smallest: dict[str, list[Any]] = {name: [] for name in definitions}
    for _ in definitions:  # each round finds a finite value of at least one more recursive type
        for name, definition in definitions.items():
            smallest[name] = smallest[name] or _values(definition, smallest)[:1]
    return _values(
        schema, {name: _values(definition, smallest) for name, definition in definitions.items()}
    )


def fill_gaps(example: object, sample: object) -> object:
    """Replace what is absent, null or empty in an example with the values of a sample."""
    match example, sample:
        case (None, _) | ([], list()):
            return sample
        case list(items), list(others) if others:
            return list(map(fill_gaps, items, itertools.cycle(others)))
        case dict(fields), dict(generated) if fields.get(TAG) == generated.get(TAG):
            return fields | {
                key: fill_gaps(fields.get(key), member) for key, member in generated.items()
            }
    return example


def _values(schema: Schema, known: _Known) -> list[Any]:
    if "$ref" in schema:
        return known[schema["$ref"].removeprefix(REFERENCE_PREFIX)]
    if "anyOf" in schema:
        return [value for member in schema["anyOf"] for value in _values(member, known)]
    if "allOf" in schema:
        return [tag | fields for tag, fields in _rows(schema["allOf"], known)]
    if schema.get("type") == "object":
        return _objects(schema, known)
    if schema.get("type") == "array":
        items = schema.get("items", [])
        return _rows(items, known) if isinstance(items, list) else [*_rows([items], known), []]
    return _scalars(schema)


def _objects(schema: Schema, known: _Known) -> list[Any]:
    if "propertyNames" in schema:
        entries = _rows([schema["propertyNames"], schema["additionalProperties"]], known)
        return [*({key: value} for key, value in entries), {}]
    fields = schema["properties"]
    fewest = {
        name: field for name, field in fields.items() if name not in schema.get(OMITTABLE, ())
    }
    return [
        dict(zip(present, row, strict=True))
        for present in ([fields, fewest] if OMITTABLE in schema else [fields])
        for row in _rows(list(present.values()), known)
    ]


def _rows(schemas: Sequence[Schema], known: _Known) -> list[list[Any]]:
    """Return the fewest rows in which every value of each schema occurs."""
    columns = [_values(schema, known) for schema in schemas]
    count = max(map(len, columns), default=1) if all(columns) else 0
    return [[column[index % len(column)] for column in columns] for index in range(count)]


def _scalars(schema: Schema) -> list[Any]:
    if "enum" in schema:
        return list(schema["enum"])
    if BITS in schema:
        return [*(1 << bit for bit in schema[BITS]), 0]
    kind = schema.get("type", "string")
    of_type = _SCALARS[kind[0] if isinstance(kind, list) else kind]
    return _SCALARS.get(schema.get("format", ""), of_type)
