"""The converter that builds and caches the hooks for each supported type.

cattrs converts classes field by field and reports where that failed, but its defaults are lenient:
it coerces a string to a list and a float to an int, and uses the ``str`` hook for
``Colour(str, Enum)``. Events must round-trip exactly, so a type without its own hook is rejected.
"""

import enum
import inspect
import threading
import types
import typing
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar, overload

import attrs

from pragmatic_ddd.domain.callables import check_synchronous
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.domain.typed_ids import (
    id_class,
)
from pragmatic_ddd.ports.serialization import ValueCodec
from pragmatic_ddd_orjson.classes import (
    class_hooks,
    has_fields,
    types_in,
    union_hooks,
)
from pragmatic_ddd_orjson.containers import (
    ABSTRACT_CONTAINERS,
    CONTAINERS,
    PLAIN,
    Key,
    concrete_origin,
    container_hooks,
)
from pragmatic_ddd_orjson.hooks import (
    Annotation,
    ConversionError,
    HookConverter,
    Hooks,
    first_write_error,
    is_type_alias,
    origin_of,
    unwrap,
)
from pragmatic_ddd_orjson.limits import TOO_DEEP
from pragmatic_ddd_orjson.members import is_typed_dict, typed_dict_hooks, url_hooks
from pragmatic_ddd_orjson.scalars import (
    KEYS,
    SCALARS,
    enum_hooks,
    literal_hooks,
    text_hooks,
    typed_id_hooks,
)
from pragmatic_ddd_orjson.schemas import Definitions, Schema

_CONCRETE = "list[...], tuple[..., ...], dict[..., ...], set[...] or frozenset[...]"


@attrs.frozen
class TextFormat:
    """A lossless string representation for a custom class.

    Attributes:
        write: Converts a value to a string. Raises ``ValueError`` to reject the value.
        read: Converts the string back to an equal value. Raises ``ValueError`` to reject it.
    """

    write: Callable[[Any], str]
    read: Callable[[str], Any]

    def __attrs_post_init__(self) -> None:
        check_synchronous("TextFormat.write", self.write)
        check_synchronous("TextFormat.read", self.read)


@attrs.frozen(kw_only=True)
class CodecInternals:
    """What the serializer needs to know about its ``ValueCodecs``.

    Attributes:
        formatted_types: The classes that have a ``TextFormat``.
        may_shorten_built_ins: Whether a built-in type has a ``TextFormat``, which may write less
            than the value holds, for example by compressing it.
    """

    formatted_types: frozenset[type]
    may_shorten_built_ins: bool


class ValueCodecs(HookConverter):
    """Creates the codecs that convert value objects to and from JSON.

    Pass a codec to ``ValueObjectType``::

        values = ValueCodecs()
        prices = sa.Column("prices", ValueObjectType(values.codec(list[Money])))

    It is a strict, thread-safe cattrs converter.

    Args:
        text_formats: Formats for additional classes, such as a third-party ULID type.
    """

    def __init__(self, *, text_formats: Mapping[type, TextFormat] | None = None) -> None:
        super().__init__()
        own = {
            kind: text_hooks(kind, text.write, text.read)
            for kind, text in (text_formats or {}).items()
        }
        self._keys: dict[Annotation, Hooks] = KEYS | own
        self._base_hooks: dict[Annotation, Hooks] = SCALARS | PLAIN | own
        self.scalar_types = frozenset(self._base_hooks)
        built_ins = (str, bytes, object, *ABSTRACT_CONTAINERS)
        self.internals = CodecInternals(
            formatted_types=frozenset(own),
            may_shorten_built_ins=not own.keys().isdisjoint(built_ins),
        )
        self._hooks = dict(self._base_hooks)
        self._lock = threading.RLock()

    def hooks(self, annotation: Annotation) -> Hooks:
        """Return the write and read hooks for an annotation, such as an event class.

        Raises:
            ConversionError: The annotation contains a type that cannot be serialized without loss.
        """
        with self._lock:
            return self._hooks.get(annotation) or self._make_and_cache(annotation)

    @overload
    def codec[T](self, kind: type[T]) -> ValueCodec[T]: ...
    @overload
    def codec(self, kind: object) -> ValueCodec[Any]: ...  # a union is not a type[T]
    def codec[T](self, kind: Annotation) -> ValueCodec[T]:
        """Return a codec that converts values of one type in the same format as event fields.

        Args:
            kind: A class, or an annotation such as ``list[Money]`` or ``Open | Closed``.

        Raises:
            TypeError: The annotation contains a type that cannot be serialized without loss.
        """
        try:
            hooks = self.hooks(kind)
        except ConversionError as error:
            raise TypeError(f"{kind!r}{error.path}: {error.reason}") from error

        def to_json(value: T) -> object:
            try:
                written = hooks.write(value)
            except RecursionError:
                written = ConversionError(TOO_DEEP)
            failure = first_write_error(written)
            if failure is not None:
                raise _value_error(failure)
            return written

        def from_json(raw: object) -> T:
            try:
                value: T = hooks.read(raw, kind)
            except (ConversionError, RecursionError) as error:
                failure = reportable(error)
            else:
                return value
            raise _value_error(failure)

        return ValueCodec(kind=kind, to_json=to_json, from_json=from_json)

    def get_unstructure_hook(
        self,
        type: Annotation,  # noqa: A002  # its name in cattrs
        cache_result: bool = True,  # noqa: FBT001, FBT002  # as above
    ) -> Callable[[Any], Any]:
        """Return a type's write hook, for the functions that cattrs generates."""
        return self.hooks(type).write

    def get_structure_hook(
        self,
        type: Annotation,  # noqa: A002  # its name in cattrs
        cache_result: bool = True,  # noqa: FBT001, FBT002  # as above
    ) -> Callable[[Any, Any], Any]:
        """Return a type's read hook, for the functions that cattrs generates."""
        return self.hooks(type).read

    def _make_and_cache(self, annotation: Annotation) -> Hooks:
        made: list[Hooks] = []
        try:
            # A placeholder for recursive types, such as a tree node.
            self._hooks[annotation] = _forward_hooks(made)
            hooks = self._make(unwrap(annotation))
            made.append(_named(annotation, hooks) if is_type_alias(annotation) else hooks)
        except BaseException:  # even an interrupt must not leave the placeholder in the cache
            self._hooks = dict(self._base_hooks)  # other cached hooks may refer to the failed one
            raise
        self._hooks[annotation] = made[0]
        return made[0]

    def _make(self, annotation: Annotation) -> Hooks:
        owner, arguments = origin_of(annotation), typing.get_args(annotation)
        if annotation in self._base_hooks:
            return self._base_hooks[annotation]
        if isinstance(annotation, TypeVar):
            raise ConversionError(
                f"{annotation!r} is a type variable: give its class a type argument, as in "
                "Box[Money]. For a generic event, remove its name, and declare a named subclass "
                "for each type, as in class Paid(Envelope[Money], name=...)"
            )
        if isinstance(annotation, Key):
            return self._key(unwrap(annotation.annotation))
        if owner in (typing.Union, types.UnionType):
            return union_hooks(arguments, self)
        if owner is typing.Literal:
            return literal_hooks(arguments)
        if concrete_origin(annotation) in CONTAINERS:
            return self._container(annotation, owner)
        return _typed_id(owner) or _named(annotation, self._class(annotation, owner))

    def _container(self, annotation: Annotation, owner: type) -> Hooks:
        hooks = container_hooks(annotation, self)
        if owner in (set, frozenset):
            for part in types_in(annotation, list(self.scalar_types)):
                if origin_of(part) in list(ABSTRACT_CONTAINERS):
                    raise ConversionError(
                        f"{part!r} is read as a {concrete_origin(part).__name__}, which cannot be "
                        "in a set: annotate it as a tuple"
                    )
        return hooks

    def _key(self, annotation: Annotation) -> Hooks:
        if annotation in self._keys:
            return self._keys[annotation]
        if isinstance(annotation, type) and issubclass(annotation, enum.Enum):
            return enum_hooks(annotation, as_keys=True)
        if isinstance(annotation, type) and (described := id_class(annotation)):
            return typed_id_hooks(described, KEYS[described.plain_type])
        raise ConversionError(f"{annotation!r} cannot be a key in JSON")

    def _class(self, annotation: Annotation, owner: Annotation) -> Hooks:
        if isinstance(owner, type) and issubclass(owner, enum.Enum):
            return enum_hooks(owner)
        if has_fields(owner) or is_pydantic_model(owner):
            return class_hooks(annotation, self)
        if is_typed_dict(owner):
            return typed_dict_hooks(annotation, self)
        if hooks := url_hooks(owner):
            return hooks
        if inspect.isabstract(owner) and issubclass(owner, Iterable):
            raise ConversionError(f"{annotation!r} is abstract: annotate the field as {_CONCRETE}")
        raise ConversionError(
            f"{annotation!r} is not a supported type: "
            f"use an attrs class, a dataclass, a pydantic model or a TypedDict, "
            f"or register a TextFormat"
        )


def reportable(error: ConversionError | RecursionError) -> ConversionError:
    """Return the error to report.

    Raise your own error outside the ``except`` block, because its context could quote a value.
    """
    return ConversionError(TOO_DEEP) if isinstance(error, RecursionError) else error


def _typed_id(owner: Annotation) -> Hooks | None:
    """Return the hooks of a subclass of ``str``, ``int`` or ``UUID`` that has no fields."""
    described = id_class(owner) if isinstance(owner, type) and not has_fields(owner) else None
    if described is None or described.field is not None:
        return None
    return typed_id_hooks(described, SCALARS[described.plain_type])


def _value_error(error: ConversionError) -> ValueError:
    return ValueError(": ".join(filter(None, (error.path.removeprefix("."), error.reason))))


def _named(annotation: Annotation, hooks: Hooks) -> Hooks:
    """Add a title to the schema of a class or a type alias. Only these can be recursive."""
    title = origin_of(annotation).__name__
    return hooks._replace(
        describe=lambda definitions: definitions.named(annotation, title, hooks.describe)
    )


def _forward_hooks(made: list[Hooks]) -> Hooks:
    def write(value: object) -> object:
        return made[0].write(value)

    def read(raw: object, kind: object) -> object:
        return made[0].read(raw, kind)

    def describe(definitions: Definitions) -> Schema:
        return made[0].describe(definitions)

    return Hooks(write, read, describe)
