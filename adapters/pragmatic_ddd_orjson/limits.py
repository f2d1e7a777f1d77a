"""Size and nesting of an event, checked before any JSON is built."""

import dataclasses
import enum
import functools
from collections.abc import Container, Iterable
from typing import Any

import attrs

from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd_orjson.containers import CONTAINERS

MAX_DEPTH = 254  # the limit of orjson.dumps
TOO_DEEP = (
    f"nested too deeply or cyclic: expected at most {MAX_DEPTH} levels of JSON, within Python's "
    f"recursion limit; flatten the value"
)


def exceeds_size(event: object, limit_bytes: int, scalars: Container[type]) -> bool:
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
                    limit_bytes -= len(value)
                elif kind in scalars:
                    continue
                elif kind in CONTAINERS:
                    limit_bytes -= len(value)  # the separators
                    below += (value, value.values()) if kind is dict else (value,)
                else:
                    names, names_bytes = _field_names(kind)
                    limit_bytes -= names_bytes
                    below.append([getattr(value, name, None) for name in names])
                if limit_bytes < 0:
                    return True
        if not below:
            break
        level = below
    return False


@functools.lru_cache(maxsize=1024)
def _field_names(kind: type[Any]) -> tuple[tuple[str, ...], int]:
    names: tuple[str, ...] = ()
    if issubclass(kind, enum.Enum):
        return names, 0
    if attrs.has(kind):
        names = tuple(attrs.fields_dict(kind))
    elif dataclasses.is_dataclass(kind):
        names = tuple(field.name for field in dataclasses.fields(kind))
    elif is_pydantic_model(kind):
        names = tuple(kind.model_fields)
    return names, sum(len(f'"{name}":,') for name in names)
