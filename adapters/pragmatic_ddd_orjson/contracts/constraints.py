"""Reads and compares the declarative constraints of pydantic and attrs fields."""

import contextlib
import enum
import json
import re
import typing
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from typing import Any

import attrs
from attrs import validators

from pragmatic_ddd_orjson.containers import CONTAINERS, concrete_origin
from pragmatic_ddd_orjson.hooks import Annotation, is_type_alias

# Limits by pydantic's name for them. A prefix such as "items." selects a collection's contents.
Constraints = dict[str, Any]

_LOWER_BOUNDS = ("ge", "gt", "min_length")
_UPPER_BOUNDS = ("le", "lt", "max_length", "max_digits", "decimal_places")
_NUMERIC = (*_LOWER_BOUNDS, *_UPPER_BOUNDS, "multiple_of")
_COUNTERPARTS = {"ge": "gt", "gt": "ge", "le": "lt", "lt": "le"}
_ATTRS_VALIDATORS: dict[str, Callable[[Any], object]] = {
    "ge": validators.ge,
    "gt": validators.gt,
    "le": validators.le,
    "lt": validators.lt,
    "min_length": validators.min_len,
    "max_length": validators.max_len,
    "pattern": validators.matches_re,
    "in": validators.in_,
}
# The prefix for the constraints in each argument.
_ATTRS_DEEP_VALIDATORS: dict[Callable[..., object], tuple[str, ...]] = {
    validators.deep_iterable: ("items.", ""),
    validators.deep_mapping: ("keys.", "items.", ""),
}
_ATTRS_WRAPPERS: tuple[type, ...] = (
    type(validators.and_()),
    type(validators.optional(validators.and_())),
)


def pydantic_constraints(owner: Annotation, field: Annotation) -> Constraints:
    """Return the constraints of a pydantic ``FieldInfo``, including those of its model's config."""
    config = getattr(owner, "model_config", {})
    of_strings = _constraint("min_length", config.get("str_min_length"))
    of_strings |= _constraint("max_length", config.get("str_max_length"))

    def of_type(hint: Annotation, aliases: tuple[Annotation, ...]) -> Constraints:
        origin = concrete_origin(hint)
        arguments = typing.get_args(hint)
        if origin is typing.Annotated:
            return of_type(arguments[0], aliases) | _of_metadata(arguments[1:])
        if is_type_alias(hint) and hint not in aliases:
            return of_type(hint.__value__, (*aliases, hint))
        if getattr(hint, "__name__", None) == "EmailStr":
            return {"format": "email"}
        found = dict(of_strings) if hint is str else {}
        for index, argument in enumerate(arguments):
            prefix = "items." if origin in CONTAINERS else ""
            if origin is dict and index == 0:
                prefix = "keys."
            elif origin is tuple and Ellipsis not in arguments:
                prefix = f"items[{index}]."
            found |= {prefix + name: limit for name, limit in of_type(argument, aliases).items()}
        return found

    return of_type(field.annotation, ()) | _of_metadata(field.metadata)


def attrs_constraints(validator: Any) -> Constraints:  # noqa: ANN401  # any callable, or None
    """Return the constraints that one of attrs' own validators enforces."""
    found: Constraints = {}
    if not attrs.has(type(validator)):
        return found
    # The validators' classes are private, so one is recognized by building an equal one.
    arguments = attrs.astuple(validator, recurse=False)
    for build_deep, prefixes in _ATTRS_DEEP_VALIDATORS.items():
        with contextlib.suppress(TypeError, ValueError):
            if build_deep(*arguments) == validator:
                return {
                    prefix + name: limit
                    for prefix, argument in zip(prefixes, arguments, strict=True)
                    for name, limit in attrs_constraints(argument).items()
                }
    for argument in arguments:
        if isinstance(validator, _ATTRS_WRAPPERS):
            for wrapped in argument if isinstance(argument, list | tuple) else [argument]:
                found |= attrs_constraints(wrapped)
            continue
        for name, build in _ATTRS_VALIDATORS.items():
            with contextlib.suppress(TypeError, re.error):
                if build(argument) == validator:
                    found |= _constraint(name, argument)
    return found


def unmet(writer: Constraints, reader: Constraints) -> Iterator[str]:
    """Describe each of the reader's constraints that a value of the writer may violate."""
    for key, limit in reader.items():
        if not _is_guaranteed(key, limit, writer):
            written = f"{key}={json.dumps(writer[key])}" if key in writer else "no such constraint"
            yield f"expected {key}={json.dumps(limit)}, may get values written with {written}"


def _is_guaranteed(key: str, limit: Any, writer: Constraints) -> bool:  # noqa: ANN401  # JSON
    name = key.rpartition(".")[2]
    written = writer.get(key)
    if written == limit:
        return True
    if isinstance(written, list) and isinstance(limit, list):
        return all(choice in limit for choice in written)
    if written is None and name in _COUNTERPARTS:
        written = writer.get(key.removesuffix(name) + _COUNTERPARTS[name])
    if not (isinstance(written, int | float) and isinstance(limit, int | float)):
        return False
    if name == "multiple_of":
        return limit != 0 and Decimal(str(written)) % Decimal(str(limit)) == 0
    if written == limit:  # gt=0 guarantees ge=0, but not the reverse
        return name in ("ge", "le")
    return written > limit if name in _LOWER_BOUNDS else written < limit


def _of_metadata(metadata: Iterable[object]) -> Constraints:
    found: Constraints = {}
    for marker in metadata:
        if isinstance(nested := getattr(marker, "metadata", None), list):  # a Field() in Annotated
            found |= _of_metadata(nested)
        for name in (*_NUMERIC, "pattern"):
            found |= _constraint(name, getattr(marker, name, None))
    return found


def _constraint(name: str, limit: object) -> Constraints:
    """Return a limit as JSON; nothing if it is unset or has no stable form."""
    if name in _NUMERIC and isinstance(limit, int | float | Decimal):
        return {name: int(limit) if isinstance(limit, int) else float(limit)}
    if name == "pattern" and isinstance(limit, str | re.Pattern):
        return {name: str(getattr(limit, "pattern", limit))}
    if name == "in" and isinstance(limit, list | tuple | set | frozenset | dict):
        choices = [choice.value if isinstance(choice, enum.Enum) else choice for choice in limit]
        if all(isinstance(choice, str | int | float | None) for choice in choices):
            return {name: sorted(choices, key=json.dumps)}
    return {}
