"""Hooks for ``TypedDict`` and pydantic models. pydantic is never imported here.

Both are written as a JSON object with one member per field, in the same format as a dataclass. The
aliases, custom serializers and computed fields of a model do not affect the payload.

A model with aliases needs pydantic 2.11. Extra attributes, changed private attributes and
undeclared keys are rejected, because they would be lost. In an event, every field arrives as set.
"""

import enum
import functools
import sys
import typing
from collections.abc import Mapping
from typing import Any, NamedTuple

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.domain.constructor_check import (
    ConstructorProblem,
    is_minor_change,
    warn_of_constructor,
)
from pragmatic_ddd.domain.failures import describe_failure
from pragmatic_ddd.domain.model import has_attrs_fields, is_pydantic_model
from pragmatic_ddd_orjson.containers import checked_hooks
from pragmatic_ddd_orjson.hooks import (
    ANY_KEY,
    Annotation,
    ConversionError,
    HookConverter,
    Hooks,
    collection_hooks,
    origin_of,
    type_arguments,
    type_hints,
    unexpected,
    with_arguments,
)
from pragmatic_ddd_orjson.job_payloads import UNSET, in_job_payload
from pragmatic_ddd_orjson.scalars import text_hooks
from pragmatic_ddd_orjson.schemas import OMITTABLE, Definitions, Schema, object_schema

_VALIDATOR_REMEDY = "; it would fail when it is read: make the validators accept the stored values"


class Member(NamedTuple):
    """A key of a ``TypedDict`` or a field of a model.

    Attributes:
        name: Its name in Python and in the payload.
        type: Its annotation.
        is_required: Whether a payload must have it.
    """

    name: str
    type: Annotation
    is_required: bool


def is_typed_dict(kind: object) -> bool:
    """Return whether ``kind`` is a ``TypedDict`` of ``typing`` or ``typing_extensions``."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def members_of(annotation: Annotation) -> list[Member]:
    """Return the members of a ``TypedDict`` or a model, with type arguments substituted.

    Raises:
        ConversionError: A member cannot be restored from a payload.
    """
    return _fields(annotation) if is_pydantic_model(annotation) else _keys(annotation)


def typed_dict_hooks(annotation: Annotation, converter: HookConverter) -> Hooks:
    """Return the hooks for a ``TypedDict``. A key that it does not declare cannot be written."""
    members = _keys(annotation)
    names = {member.name for member in members}
    write_members, read_members, describe_members = _member_hooks(members, converter)

    def write(value: dict[object, object]) -> object:
        for key in value:
            if key not in names:
                problem = f"is not a key of {origin_of(annotation).__name__}, so it would be lost"
                return ConversionError(problem).at(ANY_KEY)
        return write_members(value)

    def describe(definitions: Definitions) -> Schema:
        omittable = [member.name for member in members if not member.is_required]
        return describe_members(definitions) | ({OMITTABLE: omittable} if omittable else {})

    return collection_hooks(dict, write, dict, read_members, describe)


def model_hooks(model: Annotation, converter: HookConverter) -> Hooks:
    """Return the hooks for the fields of a pydantic model.

    Reading runs the model's validators. Writing runs them too, and rejects a value that they would
    change or reject. In a job, the names of the unset fields accompany their values.

    Raises:
        ConversionError: A field cannot be restored from a payload.
    """
    write_members, read_members, describe = _member_hooks(_fields(model), converter)
    _check_schema(model, model.__pydantic_core_schema__)
    names = tuple(model.model_fields)

    def write(value: Any) -> object:  # noqa: ANN401  # a model
        fields = vars(value)
        values = {name: fields[name] for name in names if name in fields}
        written = write_members(values)
        if type(written) is ConversionError:
            return written
        if in_job_payload.get() and (unset := values.keys() - value.model_fields_set):
            written[UNSET] = sorted(unset)
        return _validation_error(value, values) or written

    def read(raw: Mapping[str, object], kind: object) -> object:
        # Unset values are read too: a default can come from a factory, or be changed in place.
        value: Any = _validated(model, read_members(raw, kind))
        if UNSET in raw and in_job_payload.get():
            value.model_fields_set.difference_update(_unset_names(raw[UNSET]))
        return value

    return Hooks(write, read, describe)


def _validation_error(value: object, values: dict[str, Any]) -> ConversionError | None:
    """Return the error for a model that its validators would change or reject."""
    # Copied, because a validator that changes a list in place would hide the difference.
    copies = {name: item.copy() for name, item in values.items() if type(item) in (list, dict, set)}
    try:
        difference = _difference(value, _validated(type(value), values | copies))
    except ConversionError as error:
        return error.with_remedy(_VALIDATOR_REMEDY)
    if difference is None:
        return None
    field = difference.path.removeprefix(".")
    if field not in copies or copies[field] == values[field]:
        return difference
    if not is_minor_change(values[field], copies[field]):  # it was changed in place
        return difference
    warn_of_constructor(type(value), ConstructorProblem(field, difference.reason))
    return None


def _unset_names(raw: object) -> list[str]:
    if not isinstance(raw, list) or not all(isinstance(name, str) for name in raw):
        raise unexpected(raw, "a list of field names").at(f".{UNSET}")
    return raw


def url_hooks(kind: Annotation) -> Hooks | None:
    """Return the hooks for pydantic's URL types; ``None`` for any other type."""
    if not isinstance(kind, type) or not kind.__module__.startswith("pydantic."):
        return None
    is_url = any(base.__name__ == "AnyUrl" for base in kind.__mro__)
    return text_hooks(kind, str, kind) if is_url else None


def _member_hooks(members: list[Member], converter: HookConverter) -> Hooks:
    parts = [
        (member, checked_hooks(member.type, converter, f".{member.name}")) for member in members
    ]

    def describe(definitions: Definitions) -> Schema:
        return object_schema(
            {member.name: hooks.describe(definitions) for member, hooks in parts},
            (member.name for member in members if member.is_required),
        )

    return Hooks(
        functools.partial(_write_members, parts), functools.partial(_read_members, parts), describe
    )


def _write_members(parts: list[tuple[Member, Hooks]], values: Mapping[str, object]) -> object:
    written = {}
    for member, hooks in parts:
        if member.name in values:
            result = written[member.name] = hooks.write(values[member.name])
            if type(result) is ConversionError:
                return result.at(f".{member.name}")
        elif member.is_required:
            return ConversionError("is missing", f".{member.name}")
    return written


def _read_members(
    parts: list[tuple[Member, Hooks]], raw: Mapping[str, object], _: object
) -> dict[str, object]:
    values = {}
    for member, hooks in parts:
        if member.name in raw:
            try:
                values[member.name] = hooks.read(raw[member.name], member.type)
            except ConversionError as error:
                error.at(f".{member.name}")
                raise
        elif member.is_required:
            raise ConversionError("is missing", f".{member.name}")
    return values


def _keys(annotation: Annotation) -> list[Member]:
    owner, arguments = origin_of(annotation), type_arguments(annotation)
    members = []
    for name, qualified in type_hints(owner, include_extras=True).items():
        # __required_keys__ misses the qualifiers of string annotations.
        hint, is_required = qualified, name in owner.__required_keys__
        while (qualifier := _qualifier(hint)) is not None:
            is_required = {"Required": True, "NotRequired": False}.get(qualifier, is_required)
            hint = typing.get_args(hint)[0]
        hint = _without_metadata(owner, hint)
        members.append(Member(name, with_arguments(hint, arguments), is_required))
    return members


def _qualifier(hint: Annotation) -> str | None:
    origin = typing.get_origin(hint)
    if getattr(origin, "__module__", None) not in {"typing", "typing_extensions"}:
        return None
    name = getattr(origin, "__name__", None)
    return name if name in {"Annotated", "NotRequired", "ReadOnly", "Required"} else None


def _fields(model: Annotation) -> list[Member]:
    if DomainEvent in model.__mro__:
        base = next(filter(is_pydantic_model, model.__bases__)).__name__
        raise ConversionError(
            f"an event cannot be a pydantic model: remove {base} from the bases of "
            f"{model.__name__}, or keep the model in a field"
        )
    if hasattr(model, "__mapper__") or has_attrs_fields(model):
        raise ConversionError(f"{model.__name__} is an entity: use its id or a copy of its values")
    model.model_rebuild(raise_errors=False)  # resolves forward references
    version = tuple(map(int, sys.modules["pydantic"].VERSION.split(".")[:2]))
    if version < (2, 11) and _has_aliases(model):
        raise ConversionError(f"the aliases of {model.__name__} need pydantic 2.11 or newer")
    members = []
    for name, field in model.model_fields.items():
        if field.exclude:
            raise ConversionError("has exclude=True, so it would be lost", f".{name}")
        hint = _without_metadata(model, field.annotation)
        members.append(Member(name, hint, field.is_required()))
    return members


def _check_schema(model: Annotation, node: object, path: str = "") -> None:
    """Reject the options with which a model does not accept or hold values of a field's type."""
    if isinstance(node, list | tuple):
        for item in node:
            _check_schema(model, item, path)
    elif isinstance(node, dict):
        if node.get("type") in ("model", "dataclass") and node["cls"] is not model:
            return  # its instances are not validated again
        if problem := _schema_problem(model, node):
            raise ConversionError(problem, path)
        for key, part in node.items():
            if key == "fields" and isinstance(part, dict):
                for name, field in part.items():
                    _check_schema(model, field, f"{path}.{name}")
            elif key not in ("default", "metadata", "serialization", "json_schema_input_schema"):
                _check_schema(model, part, path)


def _schema_problem(model: Annotation, node: dict[str, Any]) -> str | None:
    pydantic = sys.modules["pydantic"]
    marker = getattr(node.get("function"), "__self__", None)
    if node.get("type") == "json" or isinstance(
        marker, pydantic.EncodedStr | pydantic.EncodedBytes
    ):
        return (
            "is decoded by Json or a Base64 type, so reading would decode it twice: "
            "use a model that declares the decoded type"
        )
    choices = [*node.get("members", ()), *node.get("expected", ())]
    if model.model_config.get("use_enum_values") and any(
        isinstance(choice, enum.Enum) for choice in choices
    ):
        return (
            f"does not hold enum members, because {model.__name__} has use_enum_values=True: "
            "remove the option, or annotate the field as a Literal of the values"
        )
    return None


def _without_metadata(owner: type, hint: Annotation) -> Annotation:
    """Remove ``Annotated`` at any depth, because its metadata may be unhashable."""
    namespace = {"__annotations__": {"hint": hint}, "__module__": owner.__module__}
    return type_hints(type(owner.__name__, (), namespace))["hint"]


def _validated(model: Annotation, values: dict[str, object]) -> object:
    options = {"by_alias": False, "by_name": True} if _has_aliases(model) else {}
    try:
        if model.__pydantic_root_model__:
            return model(**values)
        # Not model_validate(), whose override in SQLModel does not accept these options.
        return model.__pydantic_validator__.validate_python(values, **options)
    except RecursionError, MemoryError:
        raise
    except Exception as error:
        raise _rejection(model, error) from error


def _has_aliases(model: Annotation) -> bool:
    return any(field.validation_alias or field.alias for field in model.model_fields.values())


def _rejection(model: Annotation, error: Any) -> ConversionError:  # noqa: ANN401  # of a validator
    rejected = f"{model.__name__} rejected the values with"
    if not hasattr(error, "error_count"):
        return ConversionError(f"{rejected} {describe_failure(error)}")
    first = error.errors()[0]
    cause = first.get("ctx", {}).get("error")
    reason = describe_failure(cause) if isinstance(cause, Exception) else first["type"]
    # The rest of the location may be a dict key.
    path = "".join(f".{name}" for name in first["loc"][:1] if name in model.model_fields)
    return ConversionError(f"{rejected} {reason}", path)


def _difference(value: Any, restored: Any) -> ConversionError | None:  # noqa: ANN401  # models
    name = type(value).__name__
    for field in type(value).model_fields:
        before, after = vars(value).get(field), vars(restored).get(field)
        if before is not after and before != after:
            return ConversionError(
                f"the validators of {name} would change it when it is read: make them idempotent",
                f".{field}",
            )
    if value.__pydantic_extra__ or value.__pydantic_private__ != restored.__pydantic_private__:
        return ConversionError(
            f"the extra or private attributes of {name} would be lost: declare them as fields"
        )
    return None
