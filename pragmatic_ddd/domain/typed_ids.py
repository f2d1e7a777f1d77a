"""Converts between an id of the user's own class and its text in events, keys and timers.

Such a class is a subclass of ``str``, ``int`` or ``UUID``, or a value object.

The text of a value object comes from its own ``__str__``, or else from its only field. It converts
back even if ``__str__`` adds a fixed prefix or suffix, as in ``ORD-17``. The text of an id with
several fields does not convert back, so a look-up needs the object.
"""

import dataclasses
import enum
import functools
import inspect
import sys
import types
import typing
import uuid
from typing import Any, ClassVar, Protocol

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._orm import is_mapped, key_columns, mapped_columns, mapper_of
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.annotations import annotations_of
from pragmatic_ddd.domain.model import FrozenModel, MutableModel, is_pydantic_model

_misuse = MisuseLog(__name__)

# For each plain type of id, a value that is easy to find in a longer text.
_SAMPLES: dict[type, object] = {
    str: "918273645091827364",
    int: 918273645091827364,
    uuid.UUID: uuid.UUID("91827364-5091-4273-8450-918273645091"),
}


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


type AnyId = str | int | uuid.UUID | attrs.AttrsInstance | _Dataclass


@attrs.frozen
class IdClass:
    """A class of ids that each hold one string, integer or UUID.

    Attributes:
        kind: The class.
        plain_type: ``str``, ``int`` or ``UUID``.
        field: The field of a value object, or ``None`` for a subclass of the plain type.
    """

    kind: type[Any]
    plain_type: type[Any]
    field: str | None

    def wrap(self, value: object) -> object:
        """Return the id with this plain value."""
        if self.field is None:
            return self.kind(str(value) if self.plain_type is uuid.UUID else value)
        keyword = attrs.fields(self.kind)[0].alias if attrs.has(self.kind) else self.field
        return self.kind(**{keyword: value})

    def unwrap(self, identity: object) -> object:
        """Return the plain value of an id."""
        value: Any = identity if self.field is None else getattr(identity, self.field)
        if self.plain_type is uuid.UUID:
            return uuid.UUID(int=value.int) if isinstance(value, uuid.UUID) else uuid.UUID(value)
        return id_text(value) if self.plain_type is str else int(value)

    def parse(self, text: str) -> object:
        """Return the id that has this text.

        Raises:
            TypeError: The class's ``__str__`` changes the value, so no text can be converted.
            ValueError: No id has this text.
        """
        affixes = _affixes(self)
        if affixes and text.startswith(affixes[0]) and text.endswith(affixes[1]):
            text = text.removeprefix(affixes[0]).removesuffix(affixes[1])
        if affixes or not _has_own_text(self.kind):
            return self.wrap(self.plain_type(text))
        try:
            identity = self.wrap(self.plain_type(text))
        except ValueError:
            identity = None
        if identity is None or id_text(identity) != text:
            raise TypeError(
                f"cannot convert {short_repr(text)} to {self.kind.__qualname__}, because its "
                "__str__ does not contain the value unchanged: pass the id itself"
            )
        return identity


@functools.lru_cache(maxsize=1000)
def id_class(kind: type) -> IdClass | None:
    """Describe a class of typed ids. Return ``None`` for the plain types and any other class."""
    if kind in _SAMPLES or issubclass(kind, bool | enum.Enum) or _is_model(kind):
        return None
    for plain_type in _SAMPLES:
        if issubclass(kind, plain_type):
            return IdClass(kind, plain_type, None)
    names = field_names(kind)
    field_type = _annotated_class(kind, names[0]) if len(names) == 1 else None
    return IdClass(kind, field_type, names[0]) if field_type in _SAMPLES else None


def id_class_of(entity_class: type) -> IdClass | None:
    """Describe the typed ids that an entity class declares in its mapping or its annotation."""
    return _id_class_of(entity_class, mapper_of(entity_class))  # it may be mapped later


@functools.lru_cache(maxsize=1000)
def _id_class_of(entity_class: type, _mapper: object) -> IdClass | None:
    key = key_columns(entity_class)
    if len(key) == 1 and (declared := column_id_class(key[0])):
        return declared
    id_column = mapped_columns(entity_class).get("id")
    if len(key) > 1 or (id_column is not None and not id_column.primary_key):
        return None  # look-ups use the composite or surrogate key
    kind = _annotated_class(entity_class, "id")
    return None if kind is None else id_class(kind)


def column_id_class(column: Any) -> IdClass | None:  # noqa: ANN401  # a column of SQLAlchemy
    """Describe the ids in a column of ``IdType``."""
    described = getattr(column.type, "_id_class", None)
    return described if isinstance(described, IdClass) else None


def is_id(value: object) -> bool:
    """Return whether a value has a stable text by which it can identify an aggregate."""
    if isinstance(value, str | int | uuid.UUID):
        return not isinstance(value, bool)
    kind: type = type(value)
    described = id_class(kind)
    if described is not None and described.field is not None:
        return getattr(value, described.field) is not None
    return _has_own_text(kind) and inspect.isfunction(kind.__eq__) and not _is_model(kind)


def id_text(identity: object) -> str:
    """Return ``str(identity)``, or the text of its field for a value object without ``__str__``."""
    if isinstance(identity, str):
        return str.__str__(identity)  # the content, as a plain str
    kind: type = type(identity)
    described = id_class(kind)
    if described is None or described.field is None or _has_own_text(kind):
        return str(identity)
    return id_text(getattr(identity, described.field))


def id_spellings(identity: object) -> list[str]:
    """Return ``id_text``, and ``str()`` if it differs: released programs have stored that."""
    return list(dict.fromkeys([id_text(identity), str(identity)]))


def has_text(identity: object, text: str) -> bool:
    """Return whether this is one of the id's spellings, and warn if a program mixes them."""
    if type(identity) in _SAMPLES:
        return str(identity) == text
    spellings = id_spellings(identity)
    if text not in spellings:
        return False
    kind: type = type(identity)
    used = _used_spellings(kind)
    if spellings.index(text) not in used:
        used.add(spellings.index(text))
        if len(used) > 1:
            _misuse.always("mixed-id-forms").warn(
                "events identify their aggregate both by a %s and by its str(), which are "
                "different keys, so they are not ordered: pass the same form to every event",
                kind.__qualname__,
            )
    return True


def field_names(kind: type[Any]) -> list[str]:
    """Return the fields of an attrs class, a dataclass or a pydantic model; otherwise none."""
    if is_pydantic_model(kind):
        return list(kind.model_fields)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(attrs.fields_dict(kind)) if attrs.has(kind) else []


@functools.lru_cache(maxsize=1000)
def _used_spellings(_kind: type) -> set[int]:
    return set()


def _is_model(kind: type) -> bool:
    return issubclass(kind, MutableModel | FrozenModel) or is_mapped(kind)


def _has_own_text(kind: type) -> bool:
    method = kind.__str__
    return inspect.isfunction(method) and method.__module__ not in ("enum", "pydantic.main")


@functools.lru_cache(maxsize=1000)
def _affixes(described: IdClass) -> tuple[str, str] | None:
    """Return what ``str()`` puts before and after the value, such as ``ORD-``, if that is all."""
    if described.field is None:
        return "", ""
    value = _SAMPLES[described.plain_type]
    try:
        sample = object.__new__(described.kind)  # its validators could reject the value
        object.__setattr__(sample, described.field, value)
        prefix, found, suffix = str(sample).partition(str(value))
    except Exception:  # noqa: BLE001  # parse() reports a text that it then cannot convert
        return None
    return (prefix, suffix) if found else None


def _annotated_class(cls: type[Any], name: str) -> type | None:
    """Return the class in an attribute's annotation, such as ``Mapped[OrderId | None]``."""
    owner = next((base for base in cls.__mro__ if name in annotations_of(base)), None)
    if owner is None:
        return None
    # Only this annotation is evaluated. The others may name classes that are not imported.
    holder = types.SimpleNamespace(__annotations__={name: annotations_of(owner)[name]})
    names = {"uuid": uuid, "UUID": uuid.UUID}
    names.update(getattr(sys.modules.get(owner.__module__), "__dict__", {}))
    if is_pydantic_model(cls) and name in cls.model_fields:  # with its type arguments filled in
        holder.__annotations__[name] = cls.model_fields[name].annotation
    try:
        annotation = typing.get_type_hints(holder, names)[name]
    except NameError, AttributeError, SyntaxError, TypeError:
        return None
    if isinstance(annotation, typing.TypeVar):
        annotation = _type_argument(cls, owner, annotation)
    while not isinstance(annotation, type):
        origin = getattr(typing.get_origin(annotation), "__name__", None)
        parts = [part for part in typing.get_args(annotation) if part is not type(None)]
        if isinstance(annotation, typing.NewType):
            annotation = annotation.__supertype__
        elif origin in ("Mapped", "Union", "UnionType") and len(parts) == 1:
            annotation = parts[0]
        else:
            return None
    return annotation


def _type_argument(cls: type, owner: type, variable: object) -> object:
    """Return what a class passes for a base's type variable, as ``int`` in ``OrderId(Id[int])``."""
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        origin = typing.get_origin(base) or base
        if owner in getattr(origin, "__mro__", ()):
            inherited = _type_argument(origin, owner, variable)
            parameters = getattr(origin, "__parameters__", ())
            arguments = dict(zip(parameters, typing.get_args(base), strict=False))
            return arguments.get(inherited, inherited)
    return variable
