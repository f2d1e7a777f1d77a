"""Describes the warnings and the checks of ``doctor``, from the TOML files next to their code."""

import ast
import tomllib
from collections.abc import Collection, Iterator
from pathlib import Path

from docs.generator.markdown import inline, table
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS

_ROOT = Path(__file__).parents[2]


def warnings() -> str:
    """Return the table of the warning codes."""
    entries = _load("pragmatic_ddd/warning_codes.toml", set(_logged_codes()))
    rows = [
        (f"`{code}`", entries[code]["problem"], entries[code]["fix"]) for code in sorted(entries)
    ]
    return table(("Code", "Problem", "Fix"), rows)


def checks() -> str:
    """Return a section for each check, in the order in which they run."""
    entries = _load("adapters/pragmatic_ddd_app/doctor/checks.toml", CHECKS)
    sections = []
    for name in CHECKS:
        items = [_item(title, text) for title, text in entries[name].items()]
        sections.append("\n".join([f"### {name}\n", *items]))
    return "\n\n".join(sections)


def _item(title: str, text: str) -> str:
    """Return a list item. A text that is itself a list is nested in it."""
    paragraph, *cases = map(inline, f"\n{text}".split("\n- "))
    return "\n  - ".join([f"- **{title.capitalize()}:** {paragraph}".rstrip(), *cases])


def _load(path: str, names_in_code: Collection[str]) -> dict[str, dict[str, str]]:
    entries = tomllib.loads((_ROOT / path).read_text(encoding="utf-8"))
    if missing := set(names_in_code) - entries.keys():
        raise ValueError(f"{path} lacks {sorted(missing)}: describe each of them there")
    if unused := entries.keys() - names_in_code:
        raise ValueError(f"{path} describes {sorted(unused)}, which the code does not use")
    return entries


def _logged_codes() -> Iterator[str]:
    """Yield the codes that the source passes to a ``MisuseLog``. Each must be a literal."""
    for path in (*_ROOT.glob("pragmatic_ddd/**/*.py"), *_ROOT.glob("adapters/**/*.py")):
        source = path.read_text(encoding="utf-8")
        if "misuse" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Attribute)
                and node.func.attr in ("always", "once", "has_logged")
                and "misuse" in ast.unparse(node.func.value)
            ):
                yield ast.literal_eval(node.args[0])
