"""Size and nesting of an event, checked before any JSON is built."""

import dataclasses
import enum
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs

from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd_orjson.containers import CONTAINERS

MAX_DEPTH = 254  # the limit of orjson.dumps
TOO_DEEP = (
    f"nested too deeply or cyclic: expected at most {MAX_DEPTH} levels of JSON, within Python's "
    f"recursion limit; flatten the value"
)


class _Container(enum.Enum):
    ARRAY = enum.auto()
    MAPPING = enum.auto()


def exceeds_size(event: object, limit_bytes: int, scalars: frozenset[type]) -> bool:
    """Return whether a lower bound of the JSON's size is above the limit.

    The work is proportional to the limit, however large the event is.

    Args:
        event: The event to measure.
        limit_bytes: The maximum size.
        scalars: Classes that are not written field by field.
    """
    level: list[Iterable[Any]] = [(event,)]
    for _ in range(MAX_DEPTH):  # anything deeper is reported when it is written
        below: list[Iterable[Any]] = []
        for values in level:
            for value in values:
                kind: type = type(value)
                if kind is str or kind is bytes:
                    limit_bytes -= len(value) + 2  # with the quotes
                elif kind in scalars:
                    limit_bytes -= 1
                elif (layout := _layout(kind, scalars)) is _Container.MAPPING:
                    limit_bytes -= 2 * len(value) + 1  # the braces, colons and commas
                    # Any other key, such as a typed id, is written without its field names.
                    text_keys = (key for key in value if type(key) is str)
                    below += (text_keys, value.values())
                elif layout is _Container.ARRAY:
                    limit_bytes -= len(value) + 1  # the brackets and commas
                    below.append(value)
                else:
                    names, names_bytes = layout
                    limit_bytes -= names_bytes + 1
                    below.append([getattr(value, name, None) for name in names])
                if limit_bytes < 0:
                    return True
        if not below:
            break
        level = below
    return False


@functools.lru_cache(maxsize=1024)
def _layout(kind: type[Any], scalars: frozenset[type]) -> _Container | tuple[tuple[str, ...], int]:
    """Return the kind of container, or else the fields that are surely written and their size."""
    bases = kind.__mro__[:-1]  # without object
    if enum.Enum in bases or not scalars.isdisjoint(bases):
        return (), 0
    names = _field_names(kind)
    if not names and issubclass(kind, CONTAINERS):
        return _Container.MAPPING if issubclass(kind, dict) else _Container.ARRAY
    if issubclass(kind, (Sequence, Mapping, *CONTAINERS)):  # its annotation decides the format
        return (), 0
    return names, sum(len(f'"{name}":,') for name in names)


def _field_names(kind: type[Any]) -> tuple[str, ...]:
    if attrs.has(kind):
        return tuple(attrs.fields_dict(kind))
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    return tuple(kind.model_fields) if is_pydantic_model(kind) else ()
