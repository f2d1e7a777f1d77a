"""The annotated types of the fields of entities and value objects."""

import re
import sys
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import attrs

from pragmatic_ddd.domain.annotations import annotations_of


@attrs.frozen
class FieldType:
    """An evaluated annotation.

    Attributes:
        kind: The annotation without ``| None``. It is ``object`` if it cannot be evaluated.
        is_optional: Whether it allows ``None``.
        error: Why it cannot be evaluated, which matters only if the field has no column.
    """

    kind: Any
    is_optional: bool = False
    error: str | None = None

    def __str__(self) -> str:
        """Return it as the user would write it, without the names of modules."""
        text = self.kind.__name__ if isinstance(self.kind, type) else str(self.kind)
        # The first alternative keeps the strings of a Literal.
        return re.sub(r"""('[^']*'|"[^"]*")|\w[\w.<>]*\.(?=\w)""", r"\1", text)

    @property
    def outer_class(self) -> Any:  # noqa: ANN401  # a class, or a form such as Union
        """The annotation without its arguments, such as ``list`` for ``list[Line]``."""
        return typing.get_origin(self.kind) or self.kind

    def classes(self) -> list[type]:
        """Return every class in it, such as ``list`` and ``Line`` for ``list[Line]``."""
        return [cls for cls, _ in _classes_in(self.kind)]

    def key_classes(self) -> list[type]:
        """Return the classes of the keys of every dictionary in it."""
        return [
            key
            for cls, arguments in _classes_in(self.kind)
            if issubclass(cls, Mapping) and arguments
            for key, _ in _classes_in(arguments[0])
        ]


def field_type(cls: type, name: str, known: Iterable[type] = ()) -> FieldType:
    """Evaluate one annotation, in which the ``known`` classes need not be imported."""
    owner = next((base for base in cls.__mro__ if name in annotations_of(base)), None)
    return (
        FieldType(object) if owner is None else evaluated(owner, annotations_of(owner)[name], known)
    )


def is_annotated(cls: type, name: str) -> bool:
    """Return whether the body of a class or of a base annotates an attribute."""
    return any(name in annotations_of(owner) for owner in cls.__mro__)


def evaluated(owner: type, annotation: object, known: Iterable[type]) -> FieldType:
    """Evaluate an annotation in the module of a class."""
    # A class, because Final is valid only there.
    holder = type("Holder", (), {"__annotations__": {"field": annotation}})
    module_names = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    known_names = {known_class.__name__: known_class for known_class in known}
    try:
        kind = _unwrapped(typing.get_type_hints(holder, module_names, known_names)["field"])
    except (NameError, AttributeError, TypeError) as error:
        return FieldType(object, error=str(error))
    if typing.get_origin(kind) in (types.UnionType, typing.Union):
        members = [member for member in typing.get_args(kind) if member is not types.NoneType]
        if len(members) == 1:
            return FieldType(_unwrapped(members[0]), is_optional=True)
    return FieldType(kind)


def _unwrapped(annotation: object) -> object:
    """Remove ``Final`` and ``NewType``, which do not change the value."""
    if typing.get_origin(annotation) is typing.Final:
        return _unwrapped(typing.get_args(annotation)[0])
    if isinstance(annotation, typing.NewType):
        return _unwrapped(annotation.__supertype__)
    return annotation


def _classes_in(annotation: object) -> Iterator[tuple[type, tuple[object, ...]]]:
    """Yield each class with its type arguments."""
    annotation = _unwrapped(annotation)
    origin = typing.get_origin(annotation) or annotation
    if isinstance(origin, type):
        yield origin, typing.get_args(annotation)
    for argument in typing.get_args(annotation):
        yield from _classes_in(argument)
