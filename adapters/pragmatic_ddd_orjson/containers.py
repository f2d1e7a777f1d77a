"""Hooks for list, tuple, set, frozenset, dict and untyped JSON values."""

import typing
from collections.abc import Iterable
from operator import eq
from typing import Any

import attrs

from pragmatic_ddd_orjson.hooks import (
    Annotation,
    ConversionError,
    Entries,
    HookConverter,
    Hooks,
    Write,
    exact_hooks,
    origin_of,
    unexpected,
)
from pragmatic_ddd_orjson.scalars import SCALARS
from pragmatic_ddd_orjson.schemas import Definitions, Schema, fixed

CONTAINERS = (list, tuple, set, frozenset, dict)


@attrs.frozen
class Key:
    """The annotation of a dict key. Keys need separate hooks because JSON keys are strings."""

    annotation: Annotation


def container_hooks(annotation: Annotation, converter: HookConverter) -> Hooks:
    """Return the hooks for a container type such as ``list[int]`` or ``dict[str, int]``."""
    kind, arguments = origin_of(annotation), typing.get_args(annotation)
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


def _items_hooks(converter: HookConverter, kind: type[Any], item: Annotation) -> Hooks:
    write_item, read_item, describe_item = checked_hooks(item, converter, "[]")

    def write(value: Iterable[object]) -> object:
        written = _written_items(map(write_item, value))
        return _sorted(written) if kind in (set, frozenset) and type(written) is list else written

    def read(raw: list[object], _: object) -> object:
        items: list[object] = []
        try:
            for each in raw:
                items.append(read_item(each, item))  # noqa: PERF401  # the length is the index
        except ConversionError as error:
            error.at(f"[{len(items)}]")
            raise
        return items if kind is list else kind(items)

    def describe(definitions: Definitions) -> Schema:
        return {"type": "array", "items": describe_item(definitions)}

    return exact_hooks(kind, write, list, read, describe)


def _written_items(results: Iterable[object]) -> list[object] | ConversionError:
    items: list[object] = []
    for result in results:
        if type(result) is ConversionError:
            return result.at(f"[{len(items)}]")
        items.append(result)
    return items


def _fixed_tuple_hooks(converter: HookConverter, items: tuple[Annotation, ...]) -> Hooks:
    parts = [checked_hooks(each, converter, f"[{i}]") for i, each in enumerate(items)]

    def write(value: tuple[object, ...]) -> object:
        if len(value) != len(parts):
            return ConversionError(f"expected {len(parts)} items, got {len(value)}")
        return _written_items([part.write(each) for part, each in zip(parts, value, strict=True)])

    def read(raw: list[object], _: object) -> object:
        if len(raw) != len(parts):
            raise ConversionError(f"expected {len(parts)} items, got {len(raw)}")
        row: list[object] = []
        try:
            for part, annotation, each in zip(parts, items, raw, strict=True):
                row.append(part.read(each, annotation))
        except ConversionError as error:
            error.at(f"[{len(row)}]")
            raise
        return tuple(row)

    def describe(definitions: Definitions) -> Schema:
        row = {"items": [part.describe(definitions) for part in parts]} if parts else {}
        return {"type": "array", **row, "minItems": len(parts), "maxItems": len(parts)}

    return exact_hooks(tuple, write, list, read, describe)


def _dict_hooks(converter: HookConverter, key: Annotation, item: Annotation) -> Hooks:
    write_key, read_key, describe_key = checked_hooks(Key(key), converter, "[key]")
    write_item, read_item, describe_item = checked_hooks(item, converter, "[]")

    def read(raw: dict[str, object], _: object) -> object:
        entries = {}
        for name, each in raw.items():
            try:
                entries[read_key(name, key)] = read_item(each, item)
            except ConversionError as error:
                error.at_key(name)
                raise
        return entries

    def describe(definitions: Definitions) -> Schema:
        return {
            "type": "object",
            "propertyNames": describe_key(definitions),
            "additionalProperties": describe_item(definitions),
        }

    return exact_hooks(
        dict, lambda value: _entries(value, write_key, write_item), dict, read, describe
    )


def _sorted(items: list[Any]) -> object:
    try:
        ordered = sorted(items)
    except TypeError:
        ordered = sorted(items, key=repr)
    if any(map(eq, ordered, ordered[1:])):
        return ConversionError("two members serialize to the same JSON, so one would be lost")
    return ordered


def _entries(value: dict[Any, Any], write_key: Write, write_item: Write) -> object:
    entries = Entries()
    for key, item in value.items():
        name = write_key(key)
        written = name if type(name) is ConversionError else write_item(item)
        if type(written) is ConversionError:
            return written.at_key(key)
        entries[name] = written
    if len(entries) < len(value):
        return ConversionError("two keys serialize to the same JSON, so one would be lost")
    entries.original_keys = list(value)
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
    return unexpected(value, "a plain JSON value (annotate the field to use other types)")


# Untyped fields accept only the exact JSON types, not their subclasses.
PLAIN: dict[Any, Hooks] = dict.fromkeys(
    (Any, object), Hooks(_write_plain, lambda raw, _: raw, fixed())
)
