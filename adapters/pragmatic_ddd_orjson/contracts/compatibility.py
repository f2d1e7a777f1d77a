"""Whether the reader of one schema accepts everything that the writer of another produces.

It understands only the schemas that the hooks produce, in which a value's JSON type and tag select
at most one member of a union.
"""

import json
import re
from collections.abc import Iterator
from typing import NamedTuple

from pragmatic_ddd_orjson.schemas import (
    BITS,
    MEMBERS,
    OMITTABLE,
    REFERENCE_PREFIX,
    TAG,
    Schema,
    merged,
)


class Unwritten(NamedTuple):
    """The fields of one object that the reader declares and the writer does not.

    Attributes:
        prefix: The object's path with a final dot; empty for the event itself.
        names: The fields.
        unread: The fields that only the writer declares, which may be their other names.
    """

    prefix: str
    names: list[str]
    unread: list[str]


class FieldChanges(NamedTuple):
    """How the fields of two schemas relate, at any depth.

    Attributes:
        unwritten: The reader's fields that no payload has.
        renumbered: By path and former number, a description of each renumbered enum member.
    """

    unwritten: list[Unwritten]
    renumbered: dict[str, dict[str, str]]


def mismatches(writer: Schema, reader: Schema) -> list[str]:
    """Describe each field that the reader may reject or misread."""
    return list(dict.fromkeys(_Comparison(writer, reader).compare(writer, reader, "")))


def field_changes(writer: Schema, reader: Schema) -> FieldChanges:
    """Compare the fields, even if the reader rejects some of them."""
    comparison = _Comparison(writer, reader)
    list(comparison.compare(writer, reader, ""))
    return comparison.changes


class _Comparison:
    def __init__(self, writer: Schema, reader: Schema) -> None:
        self._writer, self._reader = writer, reader
        self.changes = FieldChanges([], {})
        # Ends the recursion. It keeps the schemas alive, so that their ids are not reused.
        self._compared: dict[tuple[int, int], object] = {}

    def compare(self, writer: Schema, reader: Schema, path: str) -> Iterator[str]:
        if (id(writer), id(reader)) in self._compared:
            return
        self._compared[id(writer), id(reader)] = writer, reader
        accepted = alternatives_of(reader, self._reader)
        if {} in accepted:
            return
        rejected = []
        for written in alternatives_of(writer, self._writer):
            read = next((candidate for candidate in accepted if _accepts(candidate, written)), None)
            if read is None:
                rejected.append(written)
            elif written.get("type") == "array":
                yield from self._arrays(written, read, path)
            elif written.get("type") == "object":
                yield from self._objects(written, read, path)
            elif moved := _renumbered(written.get(MEMBERS, {}), read.get(MEMBERS, {}), path):
                self.changes.renumbered[path[1:]] = moved
                yield next(iter(moved.values()))
        if rejected:
            yield f"field {path[1:]}: expected {_names(accepted)}, may get {_names(rejected)}"

    def _arrays(self, writer: Schema, reader: Schema, path: str) -> Iterator[str]:
        written, read = writer.get("items", []), reader.get("items", [])
        if isinstance(written, dict):
            yield from self.compare(written, read, f"{path}[]")
            return
        for index, item in enumerate(written):
            expected = read if isinstance(read, dict) else read[index]
            yield from self.compare(item, expected, f"{path}[{index}]")

    def _objects(self, writer: Schema, reader: Schema, path: str) -> Iterator[str]:
        fields, entries = writer.get("properties", {}), writer.get("additionalProperties")
        declared = reader.get("properties", {})
        if entries is None and (names := sorted(declared.keys() - fields)):
            unread = sorted(fields.keys() - declared - {TAG})
            self.changes.unwritten.append(Unwritten(f"{path}."[1:], names, unread))
        for name in reader.get("required", ()):
            if name not in fields or name in writer.get(OMITTABLE, ()):
                yield f"field {f'{path}.{name}'[1:]}: is missing and has no default"
        for name, read in declared.items():
            if (written := fields.get(name, entries)) is not None:
                yield from self.compare(written, read, f"{path}.{name}")
        if "propertyNames" in reader:
            keys = writer.get("propertyNames", {"enum": list(fields)})
            yield from self.compare(keys, reader["propertyNames"], f"{path}[key]")
            for written in fields.values() if entries is None else [entries]:
                yield from self.compare(written, reader["additionalProperties"], f"{path}[]")


def _renumbered(written: dict[str, int], read: dict[str, int], path: str) -> dict[str, str]:
    return {
        str(number): f"field {path[1:]}: expected {name} as {read[name]}, may get it as {number}"
        for name, number in written.items()
        if read.get(name, number) != number
    }


def alternatives_of(schema: Schema, root: Schema) -> list[Schema]:
    """Split a schema into those of one JSON type or one value."""
    if "$ref" in schema:
        name = schema["$ref"].removeprefix(REFERENCE_PREFIX)
        return alternatives_of(root["definitions"][name], root)
    if "allOf" in schema:
        tag, fields = schema["allOf"]
        return [merged(tag, variant) for variant in alternatives_of(fields, root)]
    if "anyOf" in schema:
        return [variant for member in schema["anyOf"] for variant in alternatives_of(member, root)]
    if "enum" in schema:
        members = {MEMBERS: schema.get(MEMBERS, {})}
        return [
            {"type": "null"} if choice is None else {"const": choice, **members}
            for choice in schema["enum"]
        ]
    if isinstance(schema.get("type"), list):
        return [schema | {"type": kind} for kind in schema["type"]]
    return [schema]


def _accepts(reader: Schema, writer: Schema) -> bool:
    """Compare two alternatives, without their items or members."""
    if "const" in writer:
        return _accepts_value(reader, writer["const"])
    kind = writer.get("type")
    if kind is None or reader.get("type") not in (kind, "number" if kind == "integer" else kind):
        return False
    if BITS in reader and not (BITS in writer and set(writer[BITS]) <= set(reader[BITS])):
        return False
    constraints = ("format", "pattern") if kind == "string" else ("maxItems",)
    is_within = all(reader[key] == writer.get(key) for key in constraints if key in reader)
    return is_within and tag_of(reader) in (None, tag_of(writer))


def _accepts_value(reader: Schema, value: object) -> bool:
    if "const" in reader:
        return json.dumps(reader["const"]) == json.dumps(value)  # 1, 1.0 and true differ
    if BITS in reader:
        return type(value) is int and not value & ~sum(1 << bit for bit in reader[BITS])
    if isinstance(value, str):
        is_text = reader["type"] == "string" and "format" not in reader
        return is_text and re.search(reader.get("pattern", ""), value) is not None
    kinds: dict[type, tuple[str, ...]] = {bool: ("boolean",), int: ("integer", "number")}
    return reader["type"] in kinds.get(type(value), ("number",))


def tag_of(schema: Schema) -> str | None:
    """Return the tag that selects this alternative of a union, if any."""
    values = schema.get("properties", {}).get(TAG, {}).get("enum", ())
    return str(values[0]) if len(values) == 1 else None


def _names(alternatives: list[Schema]) -> str:
    names = dict.fromkeys(map(_name, alternatives))
    if "integer" in names or "number" in names:
        names.pop("large integer", None)
    return " or ".join(names)


def _name(schema: Schema) -> str:
    if "const" in schema:
        return json.dumps(schema["const"], ensure_ascii=False)
    if BITS in schema:
        return f"flags {'|'.join(str(1 << bit) for bit in schema[BITS])}"
    if "maxItems" in schema:
        return f"array of {schema['maxItems']}"
    if tag := tag_of(schema):
        return f"object with {TAG} {tag}"
    if schema.get("type") == "string" and "pattern" in schema:
        return "large integer"
    return str(schema.get("format") or schema.get("type", "any value"))
