"""Lists the entries of the API reference from its directives, because a Sphinx build is slow."""

import functools
import importlib
import inspect
import pkgutil
import re
from typing import NamedTuple

from tests.support.script import ROOT

FIRST_PAGE = "index.md"
_DIRECTIVE = re.compile(
    r"^ *\.\. auto(\w+):: ([\w.]+).*\n((?: +:.*\n(?: {6}\w.*\n)*)*)", re.MULTILINE
)
_OPTION = re.compile(r":([\w-]+):([^:]*)")


class Entry(NamedTuple):
    page: str
    path: str
    documented: object


@functools.cache
def entries():
    """Return an entry for each name and each member that a page documents."""
    pages = sorted(ROOT.glob("docs/reference/api/*.md"))
    return [Entry(page.name, path, resolve(path)) for page in pages for path in _paths(page)]


def resolve(path):
    """Return the same object for every path of a name or a member, including an inherited one."""
    owner_path, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner_path)
    return inspect.getattr_static(owner, name) if inspect.isclass(owner) else getattr(owner, name)


def members_of(cls):
    """Return the names of the methods and properties that ``:members:`` shows for a class."""
    return [
        name
        for name, member in vars(cls).items()
        if not name.startswith("_")
        and (inspect.isroutine(member) or isinstance(member, property))
        and (docstring := inspect.getdoc(getattr(cls, name, member)))
        and ":meta private:" not in docstring
    ]


def _paths(page):
    module = None
    for kind, name, option_text in _DIRECTIVE.findall(page.read_text(encoding="utf-8")):
        path = name if name.startswith("pragmatic_ddd") else f"{module}.{name}"
        options = {key: re.findall(r"\w+", value) for key, value in _OPTION.findall(option_text)}
        if kind == "module":
            module = path
            yield from _selected(path, _names_of(importlib.import_module(path)), options)
        else:
            yield from _with_members(path, options)


def _with_members(path, options):
    yield path
    if inspect.isclass(documented := resolve(path)):
        yield from _selected(path, members_of(documented), options)


def _selected(owner_path, default_names, options):
    if "members" in options:
        for name in options["members"] or default_names:
            if name not in options.get("exclude-members", ()):
                yield from _with_members(f"{owner_path}.{name}", {"members": []})


def _names_of(module):
    return getattr(module, "__all__", None) or [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
    ]
