"""Reads docstrings in Google's style, and converts them to Markdown.

Blank lines separate the blocks. A block is a paragraph, a list with hyphens, or a section with a
title and indented entries, like ``Attributes``. A section with a title of its own becomes a table.
"""

import inspect
import pkgutil
import re

from docs.generator.markdown import code_list, inline, table

_SECTION = re.compile(r"([A-Z][\w ]*):\n {4}")
_ENTRY = re.compile(r"^ {4}(\S.*?):\s(.*(?:\n {8}.*)*)", re.MULTILINE)
_API_SECTIONS = ("Args:", "Attributes:", "Raises:", "Returns:")


def details(path: str) -> str:
    """Return the docstring of ``module`` or ``module:name``, without its summary line."""
    _summary, *rest = description(pkgutil.resolve_name(path))
    if not rest:
        raise ValueError(f"a template includes the docstring of {path}, which has only a summary")
    return "\n\n".join(rest)


def description(documented: object) -> list[str]:
    """Return the blocks of a docstring, without the sections that describe a signature."""
    return [_convert(block) for block in _blocks(documented) if not block.startswith(_API_SECTIONS)]


def attributes(documented: type) -> dict[str, str]:
    """Return the text of each entry under ``Attributes``."""
    for block in _blocks(documented):
        if block.startswith("Attributes:"):
            return _entries(block)
    return {}


def _blocks(documented: object) -> list[str]:
    return inspect.cleandoc(documented.__doc__ or "").split("\n\n")


def _entries(section: str) -> dict[str, str]:
    return {name: inline(text) for name, text in _ENTRY.findall(section)}


def _convert(block: str) -> str:
    if section := _SECTION.match(block):
        rows = [(code_list(names.split(", ")), text) for names, text in _entries(block).items()]
        return table((section[1], "Description"), rows)
    return "\n".join(inline(item) for item in re.split(r"\n(?=- )", block))
