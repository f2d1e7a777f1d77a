"""Hooks for list, tuple, set, frozenset, dict, Sequence, Mapping and untyped JSON values."""

import typing
from collections.abc import Iterable, Mapping, Sequence
from operator import eq
from typing import Any

import attrs

from pragmatic_ddd_orjson.hooks import (
    ANY_KEY,
    Annotation,
    ConversionError,
    Entries,
    HookConverter,
    Hooks,
    Write,
    collection_hooks,
    origin_of,
    unexpected,
    unwritable,
    write_if_equal,
    write_substitute,
)
from pragmatic_ddd_orjson.scalars import SCALARS
from pragmatic_ddd_orjson.schemas import Definitions, Schema, fixed

CONTAINERS = (list, tuple, set, frozenset, dict)
# The class in which the items of each are read.
ABSTRACT_CONTAINERS: dict[Annotation, type] = {Sequence: list, Mapping: dict}

# str() would return the name of a member of Colour(str, Enum).
_TO_JSON_TYPE: dict[type, Write] = {
    str: str.__str__,
    int: int,
    float: float,
    list: list,
    dict: dict,
}


@attrs.frozen
class Key:
    """The annotation of a dict key. Keys need separate hooks because JSON keys are strings."""

    annotation: Annotation


def concrete_origin(annotation: Annotation) -> Annotation:
    """Like ``origin_of``, but return ``list`` for a ``Sequence`` and ``dict`` for a ``Mapping``."""
    origin = origin_of(annotation)
    return ABSTRACT_CONTAINERS.get(origin, origin) if isinstance(origin, type) else origin


def container_hooks(annotation: Annotation, converter: HookConverter) -> Hooks:
    """Return the hooks for a container type such as ``list[int]`` or ``dict[str, int]``."""
    kind, arguments = origin_of(annotation), typing.get_args(annotation)
    if kind is Sequence:
        return _sequence_hooks(_items_hooks(converter, list, arguments[0] if arguments else Any))
    if kind is Mapping:
        return _mapping_hooks(_dict_hooks(converter, *(arguments or (str, Any))))
    if kind is dict:
        return _dict_hooks(converter, *(arguments or (str, Any)))
    if kind is tuple and annotation is not tuple and arguments[1:] != (Ellipsis,):
        return _fixed_tuple_hooks(converter, arguments)
    return _items_hooks(converter, kind, arguments[0] if arguments else Any)


def checked_hooks(annotation: Annotation, converter: HookConverter, segment: str) -> Hooks:
    """Return the hooks for a nested type, adding ``segment`` to the path of any error."""
    try:
        return converter.hooks(annotation)
    except ConversionError as error:
        raise error.at(segment)  # noqa: B904  # re-raises the same error


def _sequence_hooks(of_list: Hooks) -> Hooks:
    def write(value: object) -> object:
        if type(value) is list:
            return of_list.write(value)
        # Text is a sequence too, but would arrive as a list of characters.
        if not isinstance(value, Sequence) or isinstance(value, str | bytes | bytearray):
            return unwritable(value, "a sequence, such as a list or a tuple")
        return write_substitute(list(value), of_list.write)

    return of_list._replace(write=write)


def _mapping_hooks(of_dict: Hooks) -> Hooks:
    def write(value: object) -> object:
        if isinstance(value, dict):
            return of_dict.write(value)
        if isinstance(value, Mapping) and len(entries := dict(value)) == len(value):
            return write_substitute(entries, of_dict.write)
        return unwritable(value, "a mapping with one value for each key")

    return of_dict._replace(write=write)


def _items_hooks(converter: HookConverter, kind: type[Any], item: Annotation) -> Hooks:
    write_item, read_item, describe_item = checked_hooks(item, converter, "[]")

    def write(value: Iterable[object]) -> object:
        written = _written_items(map(write_item, value))
        return _sorted(written) if kind in (set, frozenset) and type(written) is list else written

    def read(raw: list[object], _: object) -> object:
        items: list[object] = []
        try:
            for raw_item in raw:
                items.append(read_item(raw_item, item))  # noqa: PERF401  # the length is the index
        except ConversionError as error:
            error.at(f"[{len(items)}]")
            raise
        return items if kind is list else kind(items)

    def describe(definitions: Definitions) -> Schema:
        return {"type": "array", "items": describe_item(definitions)}

    return collection_hooks(kind, write, list, read, describe)


def _written_items(results: Iterable[object]) -> list[object] | ConversionError:
    items: list[object] = []
    for result in results:
        if type(result) is ConversionError:
            return result.at(f"[{len(items)}]")
        items.append(result)
    return items


def _fixed_tuple_hooks(converter: HookConverter, items: tuple[Annotation, ...]) -> Hooks:
    parts = [checked_hooks(item, converter, f"[{i}]") for i, item in enumerate(items)]

    def write(value: tuple[object, ...]) -> object:
        if len(value) != len(parts):
            return ConversionError(f"expected {len(parts)} items, got {len(value)}")
        return _written_items([part.write(item) for part, item in zip(parts, value, strict=True)])

    def read(raw: list[object], _: object) -> object:
        if len(raw) != len(parts):
            raise ConversionError(f"expected {len(parts)} items, got {len(raw)}")
        row: list[object] = []
        try:
            for part, annotation, raw_item in zip(parts, items, raw, strict=True):
                row.append(part.read(raw_item, annotation))
        except ConversionError as error:
            error.at(f"[{len(row)}]")
            raise
        return tuple(row)

    def describe(definitions: Definitions) -> Schema:
        row = {"items": [part.describe(definitions) for part in parts]} if parts else {}
        return {"type": "array", **row, "minItems": len(parts), "maxItems": len(parts)}

    return collection_hooks(tuple, write, list, read, describe)


def _dict_hooks(converter: HookConverter, key: Annotation, item: Annotation) -> Hooks:
    write_key, read_key, describe_key = checked_hooks(Key(key), converter, "[key]")
    write_item, read_item, describe_item = checked_hooks(item, converter, "[]")

    def read(raw: dict[str, object], _: object) -> object:
        entries = {}
        for name, raw_item in raw.items():
            try:
                entries[read_key(name, key)] = read_item(raw_item, item)
            except ConversionError as error:
                error.at(ANY_KEY)
                raise
        return entries

    def describe(definitions: Definitions) -> Schema:
        return {
            "type": "object",
            "propertyNames": describe_key(definitions),
            "additionalProperties": describe_item(definitions),
        }

    return collection_hooks(
        dict, lambda value: _entries(value, write_key, write_item), dict, read, describe
    )


def _sorted(items: list[Any]) -> object:
    try:
        ordered = sorted(items)
    except TypeError:
        ordered = sorted(items, key=repr)
    if any(map(eq, ordered, ordered[1:], strict=False)):
        return ConversionError("two members serialize to the same JSON, so one would be lost")
    return ordered


def _entries(value: dict[Any, Any], write_key: Write, write_item: Write) -> object:
    entries = Entries()
    for key, item in value.items():
        name = write_key(key)
        written = name if type(name) is ConversionError else write_item(item)
        if type(written) is ConversionError:
            return written.at(ANY_KEY)
        entries[name] = written
    if len(entries) < len(value):
        return ConversionError("two keys serialize to the same JSON, so one would be lost")
    return entries


def _write_plain(value: Any) -> object:  # noqa: ANN401  # any value
    kind = type(value)
    if kind is list:
        return _written_items(map(_write_plain, value))
    if kind is dict:
        return _entries(value, SCALARS[str].write, _write_plain)
    if kind in (str, bool, float, type(None)):
        return SCALARS[kind].write(value)
    if kind is int and -(2**63) <= value < 2**64:
        return value
    for base, convert in _TO_JSON_TYPE.items():
        if kind is not base and isinstance(value, base):
            return write_if_equal(value, base, convert, _write_plain)
    return unexpected(value, "a plain JSON value (annotate the field to use other types)")


PLAIN: dict[Any, Hooks] = dict.fromkeys(
    (Any, object), Hooks(_write_plain, lambda raw, _: raw, fixed())
)
