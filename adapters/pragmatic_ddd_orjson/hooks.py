"""Hooks, the strict JSON writer and reader of a type, and their error reporting.

A reader raises a ``ConversionError`` and a writer returns one. Each container stops at its first
error and adds its part of the path, so rejecting a value costs no more than accepting it.
"""

import abc
import datetime as dt
import typing
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple, Self

from cattrs import ClassValidationError, Converter

from pragmatic_ddd.domain.failures import describe_failure, rejected_field
from pragmatic_ddd_orjson.schemas import Describe

# A class or a ``typing`` construct; they have no common static type.
Annotation = Any
Write = Callable[[Any], Any]
Read = Callable[[Any, Any], Any]

_MAX_REASON_LENGTH = 500
ANY_KEY = "[...]"  # stands for a dict key in a path, because a key is data

# Counts the values written in place of another class, such as a tuple as a list. If it rises while
# an instance is written, its validators have not yet seen what a reader will pass to them.
substitutions: ContextVar[int] = ContextVar("substitutions", default=0)

# pydantic annotations whose values have another class.
_PYDANTIC_ALIASES = {
    ("pydantic.networks", "EmailStr"): str,
    ("pydantic.types", "AwareDatetime"): dt.datetime,
    ("pydantic.types", "PastDate"): dt.date,
    ("pydantic.types", "PastDatetime"): dt.datetime,
}


class Hooks(NamedTuple):
    """The writer, reader and schema of one type.

    Attributes:
        write: Converts a value to JSON-compatible data, or returns a ``ConversionError``.
        read: Converts parsed JSON and its annotation to a value.
        describe: Returns the JSON Schema of what ``write`` returns and ``read`` requires.
    """

    write: Write
    read: Read
    describe: Describe


class HookConverter(Converter, abc.ABC):
    """A cattrs converter that provides the hooks of nested types.

    Attributes:
        scalar_types: The types that contain no other type, including those with a ``TextFormat``.
    """

    scalar_types: frozenset[Annotation]

    @abc.abstractmethod
    def hooks(self, annotation: Annotation) -> Hooks:
        """Return the hooks for an annotation, or raise ``ConversionError``."""


def collection_hooks(
    kind: type, write: Write, raw_kind: type, read: Read, describe: Describe
) -> Hooks:
    """Return hooks that accept only instances of ``kind``, and JSON of ``raw_kind``."""

    def write_checked(value: object) -> object:
        return write(value) if type(value) is kind else write_if_equal(value, kind, kind, write)

    def read_checked(raw: object, annotation: object) -> object:
        if type(raw) is raw_kind:
            return read(raw, annotation)
        raise unexpected(raw, kind.__name__)

    return Hooks(write_checked, read_checked, describe)


def write_if_equal(
    value: object, kind: type, read_back: Callable[[Any], object], write: Write
) -> object:
    """Write an instance of a subclass as its declared class, if it then reads back equal.

    Args:
        value: Any value.
        kind: The declared class.
        read_back: Returns what a reader would get for an instance.
        write: Writes that result.
    """
    if isinstance(value, kind) and (restored := read_back(value)) == value:
        return write_substitute(restored, write)
    return unwritable(value, kind.__name__)


def write_substitute(substitute: object, write: Write) -> object:
    """Write what a reader will get in place of a value of another class."""
    substitutions.set(substitutions.get() + 1)
    return write(substitute)


class ConversionError(Exception):
    """A value, JSON or a type that cannot be converted. Never leaves this package.

    Args:
        reason: What was expected and what was received. It must quote no value.
        path: Where it was found.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        self.reason = reason[:_MAX_REASON_LENGTH]
        super().__init__(self.reason)
        self.path = path

    def at(self, segment: str) -> Self:
        """Prepend a segment such as ``.name`` or ``[]`` to the path."""
        self.path = segment + self.path
        return self

    def with_remedy(self, remedy: str) -> Self:
        """Append a text to the reason."""
        self.reason += remedy
        return self


class Entries(dict[Any, Any]):
    """A serialized dict, as opposed to a class. Its keys are omitted from error paths."""


class Tagged(dict[str, Any]):
    """A tagged union value. The wrapper is omitted from error paths."""


def unwritable(value: object, expected: str) -> ConversionError:
    """Return the error, with its remedy, for a value that would not read back equal."""
    remedy = ": convert the value, or change the field's annotation"
    return unexpected(value, expected).with_remedy(remedy)


def unexpected(value: object, expected: str) -> ConversionError:
    """Return the error for a value that does not match its annotation."""
    return ConversionError(f"expected {expected}, got {type(value).__name__}")


def origin_of(annotation: Annotation) -> Annotation:
    """Return ``list`` for ``list[int]``, and a non-generic annotation unchanged."""
    origin: Annotation = typing.get_origin(annotation)
    return annotation if origin is None else origin


def is_type_alias(annotation: Annotation) -> bool:
    """Return whether it was declared by a ``type`` statement, or by its backport."""
    return type(annotation).__name__ == "TypeAliasType"


def unwrap(annotation: Annotation) -> Annotation:
    """Return the type behind ``Annotated``, ``Final``, a ``NewType`` or a ``type`` statement."""
    while True:
        if origin_of(annotation) in (typing.Annotated, typing.Final):
            annotation = typing.get_args(annotation)[0]
        elif isinstance(annotation, typing.NewType):
            annotation = annotation.__supertype__
        elif is_type_alias(annotation):
            annotation = annotation.__value__
        elif isinstance(annotation, type):
            return _PYDANTIC_ALIASES.get((annotation.__module__, annotation.__name__), annotation)
        else:
            return annotation


def type_arguments(annotation: Annotation) -> dict[object, object]:
    """Map the type variables of a generic class and its bases to their arguments."""
    owner = origin_of(annotation)
    found: dict[object, object] = {}
    for parent in getattr(owner, "__orig_bases__", ()):
        found |= type_arguments(parent)
    parameters = getattr(owner, "__parameters__", ())
    return found | dict(zip(parameters, typing.get_args(annotation), strict=False))


def with_arguments(annotation: Annotation, arguments: Mapping[object, object]) -> object:
    """Replace the type variables in an annotation."""
    while annotation in arguments:
        annotation = arguments[annotation]
    parameters = getattr(annotation, "__parameters__", ())
    if not parameters or isinstance(annotation, type):
        return annotation
    return annotation[tuple(with_arguments(parameter, arguments) for parameter in parameters)]


def type_hints(owner: type, *, include_extras: bool = False) -> dict[str, Annotation]:
    """Return the evaluated annotations of a class, or raise ``ConversionError``."""
    try:
        return typing.get_type_hints(owner, include_extras=include_extras)
    except NameError as error:
        raise ConversionError(
            f"{error}: annotations of {owner.__name__} must refer to module-level names that "
            "exist at run time. If the import is under `if TYPE_CHECKING`, move it out, and mark "
            "it with `noqa` so that ruff's rules TC001 to TC003 do not move it back"
        ) from error


def first_write_error(written: object) -> ConversionError | None:
    """Return the error of the first value that cannot be written; None if there is none."""
    try:
        return _find_error(written)
    except RecursionError:
        return None


def first_read_error(error: ClassValidationError) -> Exception:
    """Return the error of the first field that cattrs could not read, or of the constructor."""
    of_fields, of_constructor = error.group_exceptions()
    failure = of_fields[0][0] if of_fields else of_constructor[0]
    segment = f".{of_fields[0][1].name}" if of_fields else ""
    if isinstance(failure, RecursionError | MemoryError):
        return failure
    if isinstance(failure, ConversionError):
        failure.__notes__ = []  # or cattrs would report this field for the enclosing class too
        return failure.at(segment)
    if isinstance(failure, KeyError) and of_fields:
        return ConversionError("is missing", segment)
    if not of_fields and (field := rejected_field(failure)):
        segment = f".{field}"
    return ConversionError(
        f"{error.cl.__name__} rejected the values with {describe_failure(failure)}", segment
    )


def _find_error(written: object) -> ConversionError | None:
    if isinstance(written, str):
        return _invalid_text(written)
    if isinstance(written, list):
        for index, item in enumerate(written):
            if error := _find_error(item):
                return error.at(f"[{index}]")
    elif isinstance(written, dict):
        return _find_error_in_object(written)
    return written if isinstance(written, ConversionError) else None


def _find_error_in_object(written: dict[str, object]) -> ConversionError | None:
    for key, item in written.items():
        if error := _find_error(key) or _find_error(item):
            if isinstance(written, Entries):
                return error.at(ANY_KEY)
            return error if isinstance(written, Tagged) else error.at(f".{key}")
    return None


def _invalid_text(text: str) -> ConversionError | None:
    try:
        text.encode()
    except UnicodeEncodeError:
        return ConversionError("the string contains a lone surrogate")
    return None
