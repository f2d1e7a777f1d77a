"""Reads the removals that UPGRADING.md announces.

Only the first column of a table whose first heading is "Removed" counts. A cell names what is
removed in backticks:

- a public name, a module or a package: ``UnitOfWork``, ``pragmatic_ddd_relay``
- a member, with its owner: ``EventPlaces.told``, ``app.purge_inbox``
- arguments, with their functions or classes: ``inbox=`` and ``on_gap=`` of ``subscriber``
- a constructor: ``Application(...)``
- a command, flag, setting or route: ``pragmatic-ddd purge --inbox``, ``inbox.retention``, ``GET /``

The words "of", "such as", "that" and "which" end the list, because the names after them stay.
"""

import re
from pathlib import Path
from typing import NamedTuple

from tests.compat.sample import LAST_RELEASE

_UPGRADING = Path(__file__).parents[2] / "UPGRADING.md"
_REMOVED_TABLE = re.compile(r"^\| Removed \|.*\n\|[-|]+\n((?:\|.*\n?)+)", re.MULTILINE)
_END_OF_LIST = re.compile(r" (?:of|such as|that|which) ")
_IN_BACKTICKS = re.compile(r"`([^`]+)`")
# The manual calls instances by these names.
_CLASSES_BY_VARIABLE = {"app": "Application", "router": "Router", "store": "SqlAlchemyOutboxStore"}


class Break(NamedTuple):
    """A change that breaks a program, and the subjects of which UPGRADING.md must name one."""

    description: str
    subjects: frozenset[str] = frozenset()


def argument_subject(owner, argument):
    return f"{argument}= of {owner}"


def mention_subject(member):
    """Return the subject of a change that removes nothing, so that any paragraph can name it."""
    return f"mention of {member}"


def upgrade_steps():
    """Return what UPGRADING.md announces since the last release."""
    return announced_subjects(_UPGRADING.read_text(encoding="utf-8"), LAST_RELEASE)


def removing(cell):
    """Return what a page with this one removal announces."""
    page = f"\n## Upgrading from 1.0\n\n| Removed | Do this |\n|---|---|\n| {cell} | Remove it. |\n"
    return announced_subjects(page, "1.0")


def announced_subjects(page, release):
    """Return what the section "Upgrading from ``release``" announces."""
    _, _, section = page.partition(f"\n## Upgrading from {release}\n")
    section, _, _ = section.partition("\n## ")
    subjects = {mention_subject(term) for term in _terms(section)}
    for rows in _REMOVED_TABLE.findall(section):
        for row in rows.splitlines():
            subjects.update(_removed_in(row.split("|")[1]))
    return subjects


def unannounced(breaks, announced):
    return [change.description for change in breaks if not change.subjects & announced]


def _removed_in(cell):
    removed, *context = _END_OF_LIST.split(cell, maxsplit=1)
    owners = _terms("".join(context))
    for term in _terms(removed):
        if term.endswith("="):
            yield from (argument_subject(owner, term.removesuffix("=")) for owner in owners)
        else:
            yield term


def _terms(text):
    without_code_blocks = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    return [_with_class_name(term) for term in _IN_BACKTICKS.findall(without_code_blocks)]


def _with_class_name(term):
    variable, dot, member = term.partition(".")
    return _CLASSES_BY_VARIABLE.get(variable, variable) + dot + member if dot else term
