"""Describes the public exceptions, from their classes and docstrings."""

import importlib
from collections.abc import Iterator
from pathlib import Path

from docs.generator import docstrings
from docs.generator.markdown import code_list, table
from pragmatic_ddd.errors import PragmaticError

_ADAPTERS = Path(__file__).parents[2] / "adapters"
_HEADER = ("Exception", "Base", "Retryable", "Meaning")


def of_module(module: str) -> str:
    """Return the table of the exceptions that a module exports."""
    return table(_HEADER, [_row(error.__name__, error) for error in _exported_by(module)])


def of_adapters() -> str:
    """Return the table of the exceptions that the adapters' packages define and export."""
    packages = sorted(path.parent.name for path in _ADAPTERS.glob("*/__init__.py"))
    rows = [
        _row(f"{package}.{error.__name__}", error)
        for package in packages
        for error in _exported_by(package)
        if error.__module__.startswith(package)
    ]
    return table(_HEADER, rows)


def _exported_by(module_name: str) -> Iterator[type[PragmaticError]]:
    module = importlib.import_module(module_name)
    for name in sorted(module.__all__):
        if name.endswith("Error"):
            yield getattr(module, name)


def _row(name: str, error: type[PragmaticError]) -> tuple[str, ...]:
    meaning = " ".join(docstrings.description(error))
    if attributes := docstrings.attributes(error):
        meaning += f" Attributes: {code_list(attributes)}."
    return f"`{name}`", code_list(_public_bases(error)), "yes" if error.retryable else "no", meaning


def _public_bases(error: type) -> Iterator[str]:
    for base in error.__bases__:
        if base.__name__.startswith("_"):
            yield from _public_bases(base)
        elif issubclass(base, Exception):
            yield base.__name__
