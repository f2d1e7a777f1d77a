"""Writes Markdown."""

import re
from collections.abc import Iterable, Sequence

# An option or a variable must be code, or Sphinx prints -- as a dash, and GitHub reads $ as math.
_CODE = re.compile(r"`+([^`]+)`+|(--[a-z][a-z-]*|\$[A-Z_]+)")


def inline(text: str) -> str:
    """Convert a paragraph of a docstring or a help text to one line."""
    return _CODE.sub(lambda found: f"`{found[1] or found[2]}`", " ".join(text.split()))


def code_list(names: Iterable[object]) -> str:
    """Return the names as code, separated by commas."""
    return ", ".join(f"`{name}`" for name in names)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table."""
    return "\n".join([_row(header), "|---" * len(header) + "|", *map(_row, rows)])


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(inline(cell).replace("|", r"\|") for cell in cells) + " |"
