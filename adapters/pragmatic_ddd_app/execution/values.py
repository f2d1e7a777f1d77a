"""Checks a command's values against its signature, and shows the right call in errors.

The number of values alone decides which parameters are injected. Annotations are used here only to
word an error, because a container can provide any type.
"""

import dataclasses
import enum
import functools
import inspect
import typing
from collections.abc import Callable, Collection

import attrs

from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd.domain.annotations import signature_of
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd_app.injection import POSITIONAL, Parameter, annotation_of, source_of

_MODULES_OF_VALUES = ("builtins", "datetime", "decimal", "types", "uuid")


class ValueParameters:
    """The parameters of a function that values can fill, for a call with ``count`` values."""

    def __init__(self, name: str, function: Callable[..., object], count: int) -> None:
        self._name = name
        self._count = count
        self._signature = signature_of(function)
        self._function = function

    @functools.cached_property
    def _positional(self) -> list[Parameter]:
        """Lazy, because the annotation of a command's only value need not be evaluable."""
        return self._parameters(POSITIONAL)

    def _parameters(self, kinds: Collection[object]) -> list[Parameter]:
        parameters = []
        for position, declared in enumerate(self._signature.parameters.values()):
            if declared.kind in kinds:
                annotation = annotation_of(self._function, position)
                parameters.append(Parameter(declared.name, annotation, source_of(annotation)))
        return parameters

    @property
    def is_transaction_filled(self) -> bool:
        """Whether a value takes the place of the session or the unit of work."""
        return any(parameter.is_transactional for parameter in self._positional[: self._count])

    def check(self) -> None:
        """Raise ``TypeError`` if the function cannot take that many values."""
        try:
            self._signature.bind_partial(*range(self._count))
        except TypeError:
            raise self.error() from None
        # A single value may fill any parameter, as when the caller passes its own session.
        if self._count > 1 and self.is_transaction_filled:
            raise self.error()

    def missing(self) -> list[str]:
        """Return the names of the required parameters that seem to lack a value."""
        unfilled = self._positional[self._count :]
        return [parameter.name for parameter in self._expected() if parameter in unfilled]

    def error(self) -> TypeError:
        """Return the error for values that do not fit."""
        got = counted(self._count, "value")
        return TypeError(f"command {self._name!r} got {got}: {self.fix()}")

    def fix(self, keywords: Collection[str] = ()) -> str:
        """Return the right call, and the right signature if the values do not come first."""
        expected = self._expected(keywords)
        names = [parameter.name for parameter in expected]
        call = f"call app.execute({', '.join([self._name, *names])})"
        if expected == self._positional[: len(expected)]:
            return call
        return f"put the values first, as in {self._name}({self._reordered(names)}), and {call}"

    def _reordered(self, values: list[str]) -> str:
        declared = self._signature.parameters
        others = [name for name in declared if name not in values]
        shown = [f"{name}=..." if self._has_default(name) else name for name in values + others]
        if others and any(map(self._has_default, declared)):
            shown.insert(len(values), "*")  # lets a required parameter follow a default
        return ", ".join(shown)

    def _has_default(self, name: str) -> bool:
        return self._signature.parameters[name].default is not inspect.Parameter.empty

    def _expected(self, keywords: Collection[str] = ()) -> list[Parameter]:
        expected: list[Parameter] = []
        follows_transaction = False
        keyword_only = self._parameters([inspect.Parameter.KEYWORD_ONLY])
        for parameter in self._positional + keyword_only:
            is_late = follows_transaction or parameter in keyword_only
            is_named = parameter.name in keywords
            if parameter.is_transactional:
                follows_transaction = bool(expected)
            elif is_named or self._seems_value(parameter, len(expected), is_late=is_late):
                expected.append(parameter)
        return sorted(expected, key=lambda parameter: self._has_default(parameter.name))

    def _seems_value(self, parameter: Parameter, position: int, *, is_late: bool) -> bool:
        is_given = position < self._count
        if self._has_default(parameter.name):
            return is_given
        if is_plain_type(parameter.annotation):
            return True
        # Services usually follow the unit of work, and may be data classes too.
        return not is_late and (is_given or _is_data_type(parameter.annotation))


def is_plain_type(annotation: object) -> bool:
    """Return whether an annotation, such as ``int`` or ``list[str]``, hardly names a service."""
    origin = typing.get_origin(annotation) or annotation
    if origin in (inspect.Parameter.empty, typing.Literal, typing.Union):
        return True
    if origin in (object, type):  # as in a list of plugins
        return False
    return isinstance(origin, type) and origin.__module__ in _MODULES_OF_VALUES


def _is_data_type(annotation: object) -> bool:
    if not isinstance(annotation, type):
        return isinstance(annotation, typing.NewType)
    return (
        issubclass(annotation, enum.Enum | str | int | tuple | dict)
        or dataclasses.is_dataclass(annotation)
        or attrs.has(annotation)
        or is_pydantic_model(annotation)
    )
