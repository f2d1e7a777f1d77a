"""Sphinx extension: readable default values in signatures, and links in docstrings.

Autodoc prints the ``repr`` of a default. If that is not Python, as for a function or a table,
Sphinx cannot parse the signature. ``autodoc_preserve_defaults`` reads the source instead, but for
an attrs class that is generated code.
"""  # noqa: INP001  # Sphinx imports it from this folder

import ast
import enum
import inspect
import pkgutil
import re
from collections.abc import Callable
from typing import Any, Protocol

import attrs
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer

_CLASS_OR_MEMBER = re.compile(r"``([A-Z]\w*[a-z]\w*(?:\.\w+)?)``")
_FUNCTION = re.compile(r"``([a-z]+(?:_[a-z]+)+)``")


@attrs.frozen(repr=False)
class _Code:
    text: str

    def __repr__(self) -> str:
        return self.text


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the hooks."""
    app.connect("source-read", _omit_overloads_of_execute)
    app.connect("autodoc-before-process-signature", _replace_defaults)
    app.connect("autodoc-process-signature", _omit_protocol_arguments)
    app.connect("autodoc-process-docstring", _link_names, priority=600)  # after napoleon
    app.connect("object-description-transform", _omit_object_base)
    return {"parallel_read_safe": True}


def _omit_overloads_of_execute(_app: Sphinx, page: str, _source: list[str]) -> None:
    """Let the page give one signature. Autodoc prefers the overloads, which fill two screens."""
    if page == "reference/api/index":
        analyzer = ModuleAnalyzer.for_module("pragmatic_ddd_app.application")
        analyzer.analyze()
        analyzer.overloads.pop("Application.execute", None)


def _replace_defaults(_app: Sphinx, function: Callable[..., object], *_: object) -> None:
    function = getattr(function, "__func__", function)
    if not inspect.isfunction(function):
        return
    signature = inspect.signature(function)
    parameters = [
        parameter
        if parameter.default is parameter.empty
        else parameter.replace(default=_Code(_default(function, parameter)))
        for parameter in signature.parameters.values()
    ]
    vars(function)["__signature__"] = signature.replace(parameters=parameters)


def _default(function: Callable[..., object], parameter: inspect.Parameter) -> str:
    """Return the default as Python code, or ``...`` if it has no public spelling."""
    if parameter.default is not attrs.NOTHING:
        return _code_of(parameter.default)
    owner = pkgutil.resolve_name(f"{function.__module__}:{function.__qualname__.split('.')[0]}")
    factory = next(f.default.factory for f in attrs.fields(owner) if f.alias == parameter.name)
    name = _code_of(factory)
    return f"{name}()" if inspect.isclass(factory) and name != "..." else "..."


def _code_of(value: object) -> str:
    if isinstance(value, enum.Enum):
        text = f"{type(value).__name__}.{value.name}"
    elif isinstance(value, tuple) and value:
        text = f"({', '.join(map(_code_of, value))},)"
    elif inspect.isclass(value) or inspect.isroutine(value):
        text = value.__name__
    else:
        text = repr(value)
    try:
        ast.parse(text)
    except SyntaxError:
        return "..."
    return "..." if text.startswith("_") else text


def _omit_protocol_arguments(
    _app: Sphinx, _kind: str, _name: str, documented: object, *_: object
) -> tuple[str, str] | None:
    """Hide the ``(*args, **kwargs)`` of a protocol, which cannot be instantiated."""
    return ("", "") if Protocol in getattr(documented, "__bases__", ()) else None


def _omit_object_base(_app: Sphinx, _domain: str, _kind: str, content: nodes.Element) -> None:
    """Hide the line that says that a class has no base."""
    if content.children and content[0].astext() == "Bases: object":
        del content[0]


def _link_names(*arguments: Any) -> None:  # noqa: ANN401  # the last is the list of lines
    """Link class names, and the functions of the same class or module. Other names stay as code."""
    lines = arguments[-1]
    lines[:] = [
        _FUNCTION.sub(r":py:obj:`\1`", _CLASS_OR_MEMBER.sub(r":py:obj:`.\1`", line))
        for line in lines
    ]
